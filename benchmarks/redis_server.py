"""Runs a temporary Redis server for comparison, if Redis is installed."""

import importlib.util
import os
import shutil
import socket
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from tests.support.cluster import eventually, free_port
from tests.support.redis_results import forget_subscriptions


def redis_is_installed() -> bool:
    """Return whether `redis-server` is on the PATH and the `redis` package is installed."""
    return bool(shutil.which("redis-server") and importlib.util.find_spec("redis"))


@contextmanager
def redis_server(folder: Path, *, durable: bool) -> Iterator[str]:
    """Run Redis and yield its URL. It fsyncs every write if `durable`, or else persists nothing."""
    folder.mkdir()
    port, appends = free_port(), "yes" if durable else "no"
    command = ["redis-server", "--port", str(port), "--bind", "127.0.0.1", "--dir", str(folder)]
    command += ["--save", "", "--appendonly", appends, "--appendfsync", "always"]
    server = subprocess.Popen(command, stdout=subprocess.DEVNULL, env=dict(os.environ))
    try:
        eventually(lambda: listens(port), 10, "Redis")
        yield f"redis://127.0.0.1:{port}/0"
    finally:
        forget_subscriptions(port)
        server.terminate()
        server.wait(10)


def listens(port: int) -> bool:
    """Return whether a local process is listening on `port`."""
    with socket.socket() as probe:
        return probe.connect_ex(("127.0.0.1", port)) == 0
