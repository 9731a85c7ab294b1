"""Starts the HTTP server, the producers and the workers."""

import select
import socket
import subprocess
import time
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path

from benchmarks.peers import Peer
from benchmarks.production_load import python_process
from benchmarks.redis_server import listens
from tests.support.cluster import eventually, free_port

PACKAGE = "benchmarks.async_tasks"
TIMEOUT_S = 300


@dataclass(frozen=True, slots=True)
class HttpServer:
    """A running `http_server`."""

    port: int
    pid: int

    @property
    def url(self) -> str:
        return f"http://127.0.0.1:{self.port}/"

    def reset(self) -> None:
        with self._request("/reset") as connection:
            connection.recv(1024)

    def wait_for(self, responses: int, worker: subprocess.Popen[bytes], log: Path) -> None:
        """Wait for that many responses since the reset, or exit with the end of a worker's log."""
        deadline = time.monotonic() + TIMEOUT_S
        with self._request(f"/until/{responses}") as connection:
            while not select.select([connection], [], [], 1)[0]:
                if worker.poll() is not None or time.monotonic() > deadline:
                    raise SystemExit(f"A worker exited or hangs:\n{log.read_text()[-5000:]}")

    def _request(self, path: str) -> socket.socket:
        connection = socket.create_connection(("127.0.0.1", self.port))
        connection.sendall(f"GET {path} HTTP/1.1\r\n\r\n".encode())
        return connection


@contextmanager
def http_server(broker: Peer, folder: Path) -> Iterator[HttpServer]:
    """Run the HTTP server from the broker's checkout."""
    port = free_port()
    command = "-m", f"{PACKAGE}.http_server", str(port)
    with python_process(broker, folder / "http.log", *command) as process:
        eventually(lambda: listens(port), 30, "the HTTP server")
        yield HttpServer(port, process.pid)


def publish(broker: Peer, log: Path, application: str, settings: dict[str, str]) -> None:
    """Run an application's producer to its end."""
    with python_process(broker, log, "-m", f"{PACKAGE}.{application}", **settings) as producer:
        if producer.wait(TIMEOUT_S):
            raise SystemExit(f"A producer failed:\n{log.read_text()}")


def celery_worker(application: str, slots: int) -> list[str]:
    """Return Python's arguments for a worker with the threads pool."""
    command = f"-m celery -A {PACKAGE}.{application} worker --without-mingle --loglevel WARNING"
    return [*command.split(), "--pool", "threads", "--concurrency", str(slots)]


def with_children(process: subprocess.Popen[bytes]) -> list[int]:
    """Return the IDs of a process and its children."""
    children = Path(f"/proc/{process.pid}/task/{process.pid}/children").read_text()
    return [process.pid, *map(int, children.split())]
