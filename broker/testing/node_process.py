"""Starts a test node in a subprocess and waits until it accepts clients.

The node runs until it receives SIGTERM or this process exits. If it fails to start, for example
because another process took one of its ports, it is started again on new ports, up to `TRIES`
attempts in total.
"""

import contextlib
import os
import selectors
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
"""Number of ports that a node needs: client, peer and HTTP."""
LOG_CHARACTERS = 2000


@contextlib.contextmanager
def serving_node() -> Iterator[str]:
    """Run a node for the duration of the block, and yield its client address as host:port.

    Raises:
        Unavailable: The node did not start. The message includes the end of its log.
    """
    with tempfile.TemporaryFile("w+", errors="replace") as log:
        for _ in range(TRIES):
            ports = _free_ports()
            process = _spawn_node(ports, log.fileno())
            try:
                if _wait_until_ready(process):
                    yield f"{HOST}:{ports[0]}"
                    return
            finally:
                _stop(process)
        log.seek(0)
        text = log.read()[-LOG_CHARACTERS:]
    raise Unavailable(f"the test node did not start within {START_S:g} s:\n{text}")


def _free_ports() -> list[int]:
    """Return currently unused ports. Another process may take one before the node binds it."""
    with contextlib.ExitStack() as stack:
        probes = [stack.enter_context(socket.socket()) for _ in range(PORTS)]
        for probe in probes:
            probe.bind((HOST, 0))
        return [probe.getsockname()[1] for probe in probes]


def _spawn_node(ports: list[int], log: int) -> subprocess.Popen[bytes]:
    # The test node ignores node settings in the environment, which are meant for other nodes.
    words = [str(number) for number in (*ports, os.getpid())]
    return subprocess.Popen(
        python_command("broker.testing.node_program", *words),
        stdin=subprocess.DEVNULL,
        stdout=subprocess.PIPE,
        stderr=log,
        # A separate process group shields the node from Ctrl-C; test teardown may still need it.
        start_new_session=True,
    )


def _wait_until_ready(process: subprocess.Popen[bytes]) -> bool:
    """Wait for the node to report readiness. Return False if it exits or times out first."""
    assert process.stdout is not None
    with selectors.DefaultSelector() as selector:  # `select` rejects descriptors from 1,024 on
        selector.register(process.stdout, selectors.EVENT_READ)
        return bool(selector.select(START_S) and process.stdout.readline())


def _stop(process: subprocess.Popen[bytes]) -> None:
    process.terminate()
    try:
        process.wait(STOP_S)
    except subprocess.TimeoutExpired:
        process.kill()
        process.wait()
    assert process.stdout is not None
    process.stdout.close()
