"""Fixtures that run `raftmq` in the test's process."""

import os
import re
import sys
from collections.abc import Callable
from pathlib import Path
from typing import NamedTuple

import pytest

from broker.cli import main
from tests.support.ports import free_port


class CommandResult(NamedTuple):
    """The exit code and output of a command."""

    code: int
    out: str
    err: str

    def setting(self, name: str) -> tuple[str, str]:
        """Return a setting's value and source, as printed by `raftmq node --check`."""
        found = re.search(rf"^--{name} +(\S*)  +(\S.*)$", self.out, re.MULTILINE)
        assert found is not None, self.out + self.err
        return found[1], found[2]


Run = Callable[..., CommandResult]


@pytest.fixture
def run(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capfd: pytest.CaptureFixture[str]) -> Run:
    """Return a function that runs `raftmq` in-process in a clean directory and environment."""
    monkeypatch.chdir(tmp_path)
    clean = {name: value for name, value in os.environ.items() if "RAFTMQ" not in name.upper()}

    def run(*words: object, **environment: str) -> CommandResult:
        with monkeypatch.context() as patched:
            patched.setattr(os, "environ", os.environ.copy())
            for name in set(os.environ) - set(clean):
                del os.environ[name]
            os.environ.update(environment)
            patched.setattr(sys, "argv", ["raftmq", *map(str, words)])
            with pytest.raises(SystemExit) as ended:
                main()
        return CommandResult(int(ended.value.code or 0), *capfd.readouterr())

    return run


@pytest.fixture
def check(run: Run) -> Run:
    """Return a function that runs `raftmq node --check` on free ports."""
    peer_port = free_port()
    ports = ("--port", free_port(), "--peer-port", peer_port, "--http-port", free_port())
    nodes = ("--cluster-nodes", f"n1:127.0.0.1:{peer_port}")

    def check(*words: object, **environment: str) -> CommandResult:
        return run("node", "--check", *ports, *nodes, *words, **environment)

    return check
