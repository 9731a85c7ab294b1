"""The `raftmq dev` command, which runs a local cluster with one process per node.

    starting --all ready--> serving --SIGINT, SIGTERM--> stopped, exit code 0
        |                      '-----all nodes exited--> exit code 1
        '--a node exits, or timeout--> the node's exit code, or 1

The command prints a single line to stdout, `ready raftmq://...`, and all logs to stderr. A node
that exits later stays down until the command receives SIGUSR1, so that developers can observe how
the cluster behaves without it.
"""

import contextlib
import os
import signal
import sys
import tempfile
import threading
import time
from collections.abc import Iterator
from dataclasses import dataclass, field
from pathlib import Path
from types import FrameType

import click
from click.core import ParameterSource

from broker.cli.dev.local_cluster import LocalCluster, LocalNode
from broker.cli.environment import DATA_FILE, LoadedSettings
from broker.cli.node.data_directory import directory
from broker.cli.node.platform_check import reject_windows
from broker.cli.settings.names import PERMANENT_SETTINGS
from broker.cli.terminal import echo
from broker.errors import ConfigError
lazy from broker.server.joining import stored_owner

NODES_MAX = 9
START_S = 60.0
POLL_S = 0.1


@dataclass(slots=True)
class _Signals:
    """The signals that this process has received."""

    stop: threading.Event = field(default_factory=threading.Event)
    start_ended: threading.Event = field(default_factory=threading.Event)


@click.command("dev")
@click.option(
    "--nodes",
    type=click.IntRange(1, NODES_MAX),
    default=3,
    show_default=True,
    help="Number of nodes. It cannot be changed for an existing --data-dir.",
)
@click.option(
    "--port",
    type=click.IntRange(1, 65000),
    default=7650,
    show_default=True,
    help="Client port of the first node. Peer ports are 100 higher, and HTTP ports 200 higher.",
)
@click.option("--http-port", type=click.IntRange(1, 65000), help="HTTP port of the first node.")
@click.option(
    "--data-dir",
    type=directory,
    help="Data directory. By default, data is temporary and deleted on exit.",
)
def dev(nodes: int, port: int, http_port: int | None, data_dir: str | None) -> None:
    """Run a local cluster for development."""
    reject_windows()
    context = click.get_current_context()
    if data_dir is not None:
        is_given = context.get_parameter_source("nodes") is not ParameterSource.DEFAULT
        nodes = _nodes_of(Path(data_dir), nodes if is_given else None) or nodes
        _check_names(context.find_object(LoadedSettings), Path(data_dir))
    with _folder(data_dir) as folder:
        cluster = LocalCluster(folder, nodes, port=port, http_port=http_port, on_line=_print)
        try:
            cluster.start()
            code = _serve(cluster, _on_signals())
        finally:
            cluster.stop()
    sys.exit(code)


def _nodes_of(folder: Path, wanted: int | None) -> int | None:
    """Return the number of nodes in an existing cluster directory, or None if it is new."""
    if folder.exists() and not folder.is_dir():
        raise ConfigError(f"--data-dir {folder} is a file: choose a directory")
    if (folder / DATA_FILE).exists():
        raise ConfigError(
            f"{folder} is the data directory of a single node: choose the directory of a cluster"
        )
    owners = (stored_owner(folder / f"n{number}") for number in range(1, NODES_MAX + 1))
    charter = next((owner.charter for owner in owners if owner and owner.charter), None)
    if charter is None:
        return None
    count = len(charter.nodes)
    if wanted not in (None, count):
        raise ConfigError(
            f"{folder} holds a cluster of {count} node{'s' * (count > 1)}: use --nodes {count}, "
            "or choose another directory"
        )
    return count


def _check_names(settled: LoadedSettings | None, folder: Path) -> None:
    """Raise `ConfigError` if the variable for a permanent setting appears to be misspelled.

    A permanent setting cannot be changed after the cluster has been created.
    """
    if settled is None:
        return
    own = {"node_id", "cluster_nodes", "cluster_name", "join", "data_dir"}
    given = {
        name
        for name in PERMANENT_SETTINGS
        if name in own or os.environ.get(f"RAFTMQ_{name.upper()}")
    }
    settled.check_permanent_settings(dict.fromkeys(given, ""), folder / "n1")


def _serve(cluster: LocalCluster, told: _Signals) -> int:
    deadline = time.monotonic() + START_S
    while not cluster.ready:
        dead = next((node for node in cluster.nodes if not node.running), None)
        if dead is not None:
            return _report_startup_failure(dead)
        if time.monotonic() > deadline:
            why = cluster.why_not_ready
            echo(f"raftmq: the cluster is not ready after {START_S:g} s: {why}", err=True)
            return 1
        if told.stop.wait(POLL_S):
            return 0
    echo(f"ready {cluster.url}")
    _print("dev", f"HTTP at {' '.join(node.http_url for node in cluster.nodes)}")
    _print("dev", f"dashboard: {cluster.nodes[0].http_url}/")
    return _watch(cluster, told)


def _watch(cluster: LocalCluster, told: _Signals) -> int:
    running = cluster.running
    while not told.stop.wait(POLL_S):
        for node in [node for node in running if not node.running]:
            running.remove(node)
            assert node.process is not None
            _print(
                node.id,
                f"stopped with exit code {node.process.returncode}; to restart it: kill -USR1 "
                f"{os.getpid()}",
            )
        if not running:
            echo("raftmq: all nodes have stopped", err=True)
            return 1
        if told.start_ended.is_set():
            told.start_ended.clear()
            for node in [node for node in cluster.nodes if not node.running]:
                _print(node.id, "restarting")
                cluster.start_node(node)
                running.append(node)
    return 0


def _report_startup_failure(node: LocalNode) -> int:
    assert node.process is not None
    code = node.process.returncode
    echo(f"raftmq: node {node.id} stopped with exit code {code} while it was starting", err=True)
    return code if code > 0 else 1


def _on_signals() -> _Signals:
    told = _Signals()

    def on_signal(number: int, frame: FrameType | None) -> None:
        (told.start_ended if number == signal.SIGUSR1 else told.stop).set()

    for number in (signal.SIGINT, signal.SIGTERM, signal.SIGUSR1):
        signal.signal(number, on_signal)
    return told


@contextlib.contextmanager
def _folder(data_dir: str | None) -> Iterator[Path]:
    if data_dir is not None:
        yield Path(data_dir).absolute()
        return
    with tempfile.TemporaryDirectory(prefix="raftmq-dev-") as folder:
        yield Path(folder)


def _print(node: str, line: str) -> None:
    echo(f"{node} | {line}", err=True)
