"""Runs `raftmq` and other programs as processes."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

from tests.support.cluster import NODES, python_environment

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


def assert_refused(result: subprocess.CompletedProcess[str], *words: str) -> None:
    """Assert exit code 2 and a single line on stderr that contains all of `words`."""
    assert result.returncode == 2, result.stderr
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
