"""The system under test: one node, one idle worker and an application."""

import json
import subprocess
import sys
import time
import urllib.request
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from celery import Celery

from benchmarks.meter import process_cpu_s
from benchmarks.quiet_cluster import pids_of, quietly_running
from benchmarks.size import watched_node
from benchmarks.size.app import create_app
from benchmarks.size.contents import EMPTY, WAIT_S, Size
from benchmarks.timed_cluster import TimedCluster
from broker.client import Client
from tests.support.cluster import ROOT, ClusterNode, die_with_parent, python_environment
from tests.support.commands import raftmq

WORKER = "bench@localhost"
QUIET_CORES = 0.1
SETTLE_S = 60.0


class WatchedCluster(TimedCluster):
    """Cluster of the nodes in `watched_node.py`."""

    def arguments(self, node: ClusterNode) -> list[str]:
        python, _, _, *words = super().arguments(node)
        return [python, watched_node.__file__, *words]


@dataclass(slots=True)
class System:
    """A running node and its clients."""

    cluster: WatchedCluster
    source: Path  #: the source tree of the node and of the command line
    client: Client
    app: Celery
    size: Size = EMPTY
    idle_cores: float = 0.0  #: the node's CPU usage without requests, as of the last `settle`

    @property
    def node(self) -> ClusterNode:
        return self.cluster.nodes[0]

    def cpu_s(self) -> float:
        """Return the CPU time that all threads of the node have used."""
        return process_cpu_s(*pids_of(self.cluster))

    def longest_ms(self, since: float) -> tuple[float, float]:
        """Return the longest loop iteration, in CPU time of its thread and of all threads."""
        time.sleep(2 * watched_node.PERIOD_S)
        turns, stalls = (self.cluster.long_turns(since, name) for name in watched_node.CLOCKS)
        return max(turns, default=0.0), max(stalls, default=0.0)

    def settle(self) -> None:
        """Wait up to `SETTLE_S` for background work to finish, and measure `idle_cores`."""
        deadline = time.monotonic() + SETTLE_S
        while True:
            began, before = time.monotonic(), self.cpu_s()
            time.sleep(2.0)
            self.idle_cores = (self.cpu_s() - before) / (time.monotonic() - began)
            if self.idle_cores < QUIET_CORES or time.monotonic() > deadline:
                return

    def get(self, path: str) -> bytes:
        """Request a path, and return the body of a successful response."""
        status, body = self.node.http(path, WAIT_S)
        assert status == 200, f"GET {path}: {status} {body[:200]!r}"
        return body

    def write(self, method: str, path: str, fields: dict[str, Any]) -> None:
        """Send a JSON body to a path."""
        body, headers = json.dumps(fields).encode(), {"Content-Type": "application/json"}
        request = urllib.request.Request(self.node.http_url + path, body, headers, method=method)
        urllib.request.urlopen(request, timeout=WAIT_S).close()

    def command(self, *words: str) -> str:
        """Run a `raftmq` command, and return its output."""
        environment = {"PYTHONPATH": str(self.source), "RAFTMQ_URL": self.cluster.url}
        done = raftmq(*words, cwd=self.node.directory, timeout_s=WAIT_S, **environment)
        assert done.returncode == 0, done.stderr[-300:]
        return done.stdout


@contextmanager
def running_system(folder: Path, source: Path = ROOT, shards: int = 8) -> Iterator[System]:
    """Start a node from `source`, and a worker and clients from this checkout."""
    settings = {"PYTHONPATH": str(source), "RAFTMQ_QUEUES_MAX": "1000000"}
    with ExitStack() as stack:
        cluster = WatchedCluster(folder, 1, shards=shards, settings=settings)
        stack.enter_context(quietly_running(cluster))
        stack.enter_context(_worker(cluster.url, folder))
        client = stack.enter_context(Client(cluster.url, timeout=WAIT_S, reopens=True))
        yield System(cluster, source, client, stack.enter_context(create_app(cluster.url)))


@contextmanager
def _worker(url: str, folder: Path) -> Iterator[None]:
    words = f"-m celery -A benchmarks.size.app:app worker --pool threads -c 2 -n {WORKER}"
    with (folder / "worker.log").open("wb") as log:
        worker = subprocess.Popen(
            [sys.executable, *words.split()],
            cwd=folder,
            env=python_environment(BENCH_URL=url, C_FORCE_ROOT="1"),
            stdout=log,
            stderr=log,
            preexec_fn=die_with_parent,
        )
    try:
        yield
    finally:
        worker.kill()
        worker.wait()
