"""Starts a node for tests in a process of its own, and waits until it serves clients.

starting --"ready"--> serving --stop (SIGTERM), or the end of this process--> ended
    '--another program took a port--> started again, up to `TRIES` times
"""

from __future__ import annotations

import contextlib
import os
import select
import socket
import subprocess
import tempfile
from collections.abc import Iterator

from broker.errors import Unavailable
from broker.system.python_command import python_command

HOST = "127.0.0.1"
START_S = 60.0
STOP_S = 10.0
TRIES = 3
PORTS = 3
"""For clients, for other nodes, and for HTTP."""
LOG_CHARACTERS = 2000


@contextlib.contextmanager
def serving_node() -> Iterator[str]:
    """Run a node in the block, and return the address of its port for clients as host:port.

    Raise `Unavailable`, with the end of the node's log, if it does not start.
    """
    with tempfile.TemporaryFile("w+", errors="replace") as log:
        for _ in range(TRIES):
            ports = _free_ports()
            process = _started(ports, log.fileno())
            try:
                if _is_ready(process):
                    yield f"{HOST}:{ports[0]}"
                    return
            finally:
                _stop(process)
        log.seek(0)
        text = log.read()[-LOG_CHARACTERS:]
    raise Unavailable(f"the node for tests did not start within {START_S:g} s:\n{text}")


def _free_ports() -> list[int]:
    """Return ports on which nobody listens. Another program can take one before the node does."""
    with contextlib.ExitStack() as stack:
        probes = [stack.enter_context(socket.socket()) for _ in range(PORTS)]
        for probe in probes:
            probe.bind((HOST, 0))
        return [probe.getsockname()[1] for probe in probes]


def _started(ports: list[int], log: int) -> subprocess.Popen[bytes]:
    # A setting for nodes in the environment is for another node; this program reads none.
    words = [str(number) for number in (*ports, os.getpid())]
    return subprocess.Popen(
        python_command("broker.testing.node_program", *words),
        stdin=subprocess.DEVNULL,
        stdout=subprocess.PIPE,
        stderr=log,
        # In a group of its own, the node does not get Ctrl-C: tests that end may still need it.
        start_new_session=True,
    )


def _is_ready(process: subprocess.Popen[bytes]) -> bool:
    """Wait until the node says that it is ready, or has ended."""
    assert process.stdout is not None
    return bool(select.select([process.stdout], [], [], START_S)[0] and process.stdout.readline())


def _stop(process: subprocess.Popen[bytes]) -> None:
    process.terminate()
    try:
        process.wait(STOP_S)
    except subprocess.TimeoutExpired:
        process.kill()
        process.wait()
    assert process.stdout is not None
    process.stdout.close()
