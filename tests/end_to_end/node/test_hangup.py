"""Tests that SIGHUP stops a node only if its terminal has closed."""

import fcntl
import os
import signal
import subprocess
import sys
import termios
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

import pytest

from tests.support.cluster import die_with_parent, eventually, python_environment
from tests.support.ports import free_port

pytestmark = pytest.mark.slow

WAIT_S = 30.0


@contextmanager
def process(
    folder: Path, *words: str, terminal: int | None = None
) -> Iterator[subprocess.Popen[bytes]]:
    """Run a node that logs to `folder/log`, optionally with a controlling `terminal`."""

    def begin() -> None:
        die_with_parent()
        signal.signal(signal.SIGHUP, signal.SIG_DFL)  # the tests may run under nohup
        if terminal is not None:
            fcntl.ioctl(terminal, termios.TIOCSCTTY, 0)

    ports = [str(free_port()) for _ in range(3)]
    given = ["--port", ports[0], "--peer-port", ports[1], "--http-port", ports[2]]
    words = words or ("--cluster-nodes", f"n1:127.0.0.1:{ports[1]}")
    with (folder / "log").open("wb") as log:
        node = subprocess.Popen(
            [sys.executable, "-m", "broker.cli", "node", "--data-dir", "data", *given, *words],
            cwd=folder,
            env=python_environment(),
            stdin=subprocess.DEVNULL,
            stdout=log,
            stderr=log,
            start_new_session=True,
            preexec_fn=begin,
            pass_fds=() if terminal is None else (terminal,),
        )
    try:
        yield node
    finally:
        node.kill()
        node.wait()


def wait_for_log(folder: Path, text: str) -> None:
    eventually(lambda: text in (folder / "log").read_text(), WAIT_S, text)


@pytest.mark.parametrize("is_new", [False, True], ids=["serves", "waits to join"])
def test_node_without_certificate_ignores_sighup(tmp_path: Path, is_new: bool) -> None:
    words = ("--join", f"127.0.0.1:{free_port()}", "--node-id", "n4") if is_new else ()
    with process(tmp_path, *words) as node:
        wait_for_log(tmp_path, "cannot join yet" if is_new else "is serving clients")
        node.send_signal(signal.SIGHUP)
        if not is_new:
            wait_for_log(tmp_path, "ignoring SIGHUP: this node has no certificate")
        node.send_signal(signal.SIGTERM)
        assert node.wait(WAIT_S) == 0


def test_node_shuts_down_cleanly_when_its_terminal_closes(tmp_path: Path) -> None:
    keyboard, terminal = os.openpty()
    with process(tmp_path, terminal=terminal) as node:
        os.close(terminal)
        wait_for_log(tmp_path, "is serving clients")
        node.send_signal(signal.SIGHUP)
        wait_for_log(tmp_path, "ignoring SIGHUP")  # the terminal is still open
        with suppress(OSError):
            os.close(keyboard)
        assert node.wait(WAIT_S) == 0
        wait_for_log(tmp_path, "is stopping")
