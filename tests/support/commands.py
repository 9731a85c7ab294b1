"""Runs `raftmq` and other programs as processes."""

import subprocess
import sys
from pathlib import Path

from tests.support.cluster import NODES, python_environment
from tests.support.ports import free_port

LIMIT_S = 20.0


def raftmq(
    *words: object, cwd: Path, timeout_s: float = LIMIT_S, **environment: str
) -> subprocess.CompletedProcess[str]:
    """Run `raftmq` and wait for it to exit."""
    return NODES.run(
        [sys.executable, "-m", "broker.cli", *map(str, words)],
        cwd=cwd,
        env=python_environment(**environment),
        timeout=timeout_s,
    )


def node_words(directory: Path, **changes: object) -> list[object]:
    """Return the `raftmq node` arguments for a single node, with some options overridden."""
    peer_port = changes.get("peer_port") or free_port()
    options: dict[str, object] = {
        "node-id": "n1",
        "host": "127.0.0.1",
        "port": free_port(),
        "peer-host": "127.0.0.1",
        "peer-port": peer_port,
        "http-host": "127.0.0.1",
        "http-port": free_port(),
        "cluster-nodes": f"n1:127.0.0.1:{peer_port}",
        "cluster-name": "test",
        "data-dir": directory / "data",
        "shards": 2,
    }
    options.update({name.replace("_", "-"): value for name, value in changes.items()})
    words = [word for name, value in options.items() for word in (f"--{name}", value)]
    return ["node", *words]


def assert_refused(result: subprocess.CompletedProcess[str], *words: str, code: int = 2) -> None:
    """Assert the exit code and a single line on stderr that contains all of `words`."""
    assert result.returncode == code, result.stderr
    lines = result.stderr.strip().splitlines()
    assert len(lines) == 1, result.stderr
    assert lines[0].startswith("raftmq: ")
    for word in words:
        assert word in lines[0], f"{word!r} is missing in: {lines[0]}"


def run(*words: object, cwd: Path) -> str:
    """Run a program, assert that it succeeds and return its output."""
    done = subprocess.run(
        [*map(str, words)],
        cwd=cwd,
        env=python_environment(PYTHONPATH=""),
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        text=True,
    )
    assert done.returncode == 0, done.stdout
    return done.stdout
