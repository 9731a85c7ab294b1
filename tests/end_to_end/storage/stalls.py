"""Nodes whose disk stalls on demand: the process stays alive, but its commits block."""

import shutil
import subprocess
from pathlib import Path

import pytest

from tests.support.cluster import Cluster, ClusterNode
from tests.support.host import real_readings

SOURCE = Path(__file__).with_name("stalling_disk.c")


def c_compiler() -> str | None:
    """Return the path of a C compiler, or None if there is none."""
    return shutil.which("cc") or shutil.which("gcc")


def stalling_cluster(directory: Path, nodes: int = 3, /, **settings: str) -> Cluster:
    """Return a cluster whose disks can stall. Skip the test if there is no C compiler.

    `settings` are additional RAFTMQ_ environment variables for every node.
    """
    library = build_library(directory)
    settings = {"LD_PRELOAD": str(library), **real_readings("latency"), **settings}
    return Cluster(directory, nodes=nodes, settings=settings)


def build_library(directory: Path) -> Path:
    """Compile the library to preload. Skip the test if there is no C compiler."""
    compiler = c_compiler()
    if compiler is None:
        pytest.skip("no C compiler to build the stalling disk with")
    library = directory / "stalling_disk.so"
    words = [compiler, "-shared", "-fPIC", "-O1", "-o", str(library), str(SOURCE), "-ldl"]
    subprocess.run(words, check=True, timeout=60)
    return library


def stall(node: ClusterNode) -> None:
    """Block all further writes and fsyncs of a node."""
    (node.directory / "stalled").touch()


def unstall(node: ClusterNode) -> None:
    """Let a node's blocked writes and fsyncs continue."""
    (node.directory / "stalled").unlink()


def slow_down(node: ClusterNode, ms: int) -> None:
    """Add `ms` milliseconds to each further fsync of a node."""
    (node.directory / "slow").write_text(str(ms))
