"""`make bench-fleet`: measures a fleet of workers with many task names that restarts together.

    start --> run every task --> restart --> idle --> run every task --> HTTP requests

The workers are light clients (`light_worker.py`) on three nodes with default settings. A restart
stops all of them at the same moment, and starts their successors with a new code version within
`--spread` seconds. The benchmark fails if a node drops or rejects a connection, or if a task name
is missing from the statistics, the history or the metrics.
"""

import argparse
import itertools
import re
import tempfile
import time
import uuid
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from pathlib import Path

from benchmarks.celery_load import celery_payload
from benchmarks.depth import memory
from benchmarks.light_client import LightClients, LoadError
from benchmarks.light_worker import QUEUE, LightWorker
from benchmarks.optimized_python import describe_python, run_optimized
from benchmarks.probe import probed, time_pages
from benchmarks.quiet_cluster import quietly_running
from benchmarks.timed_cluster import TimedCluster
from broker import protocol as p
from broker.server.file_limit import raise_limit

STEP_S = 0.01
WAIT_S = 120.0
IDLE_S = 5.0
TASKS_PER_S = 200
PAGES = ("/metrics", "/overview", "/history/numbers", "/tasks?counts=true", "/workers/gone")


class Fleet:
    """The workers, and a producer of their tasks."""

    def __init__(self, clients: LightClients, addresses: list[str], *, gossips: bool) -> None:
        self.workers: list[LightWorker] = []
        self._clients, self._place = clients, itertools.cycle(addresses).__next__
        self._gossips, self._code, self._pinged_at = gossips, 0, 0.0
        self._producer = clients.connect(addresses[0], "gunicorn")

    def restart(self, size: int, spread_s: float) -> None:
        """Stop all workers, start `size` new ones, and wait until all of them consume tasks."""
        for worker in self.workers:
            worker.stop()
        self.workers, self._code = [], self._code + 1
        for number in self._at_rate(size, size / spread_s):
            name = f"celery@worker{number}"
            worker = LightWorker(
                self._clients, self._place, name, self._code, gossips=self._gossips
            )
            self.workers.append(worker)
        self.serve_until(lambda: all(each.is_ready for each in self.workers))

    def run_tasks(self, names: list[str]) -> None:
        """Run each task once."""
        producer, finished = self._producer, sum(each.finished for each in self.workers)
        for number in self._at_rate(len(names), TASKS_PER_S):
            task_id = str(uuid.uuid4())
            options, payload = {"key": p.task_key(task_id)}, celery_payload(names[number], task_id)
            producer.send(p.Publish(producer.seq, "", QUEUE, True, 0, options, payload))
        self.serve_until(lambda: sum(w.finished for w in self.workers) == finished + len(names))

    def serve_for(self, seconds: float) -> None:
        ends = time.monotonic() + seconds
        self.serve_until(lambda: time.monotonic() >= ends)

    def serve_until(self, condition: Callable[[], object]) -> None:
        deadline = time.monotonic() + WAIT_S
        while not condition():
            time.sleep(STEP_S)
            self._clients.poll(0, len(self._clients.connections))
            for worker in self.workers:
                worker.step()
            if (now := time.monotonic()) > deadline:
                raise LoadError(f"the workers were not done within {WAIT_S:g} s")
            if now >= self._pinged_at + 1:
                self._pinged_at = now
                for worker in self.workers:
                    worker.ping()

    def _at_rate(self, count: int, rate: float) -> Iterator[int]:
        """Yield `count` numbers at `rate` per second, and serve the workers in between."""
        began = time.monotonic()
        for number in range(count):
            self.serve_for(began + number / rate - time.monotonic())
            yield number


def measure(cluster: TimedCluster, fleet: Fleet, size: int, tasks: int, spread_s: float) -> None:
    """Run the phases and print their measurements."""
    names = [f"shop.module{number // 20}.tasks.step_{number}" for number in range(tasks)]
    for phase in ("starting", "restarting"):
        with probed(cluster, f"{phase} {size} workers"):
            fleet.restart(size, spread_s)
        with probed(cluster, f"running {tasks} different tasks"):
            fleet.run_tasks(names)
        before = sum(each.gossiped for each in fleet.workers)
        with probed(cluster, "idle"):
            fleet.serve_for(IDLE_S)
        gossiped = sum(each.gossiped for each in fleet.workers) - before
        print(f"  gossip: {gossiped / IDLE_S:,.0f} deliveries per second")
    with probed(cluster, "HTTP requests"), ThreadPoolExecutor(1) as thread:
        checking = thread.submit(_check_pages, cluster, names)
        fleet.serve_until(checking.done)
        checking.result()
    print(f"private memory of a node: {memory(cluster.running).anonymous:.0f} MiB")


def _check_pages(cluster: TimedCluster, names: list[str]) -> None:
    """Time the HTTP routes, and check that both runs of every task were counted."""
    pages = time_pages(cluster, *PAGES)
    metrics = cluster.leader_of_queue(QUEUE).http("/metrics", WAIT_S)[1].decode()
    counted = re.findall(r'raftmq_task_runs_total\{.*"success",task="(.*?)".* 2\.0', metrics)
    assert set(counted) == set(names), f"the metrics count {len(counted)} tasks twice"
    assert all(f'"{name}"'.encode() in pages["/history/numbers"] for name in names)
    (runs,) = time_pages(cluster, f"/history?task={names[-1]}").values()
    assert runs.count(f'"{names[-1]}"'.encode()) >= 2, runs


def main() -> None:
    """Run the benchmark and print the results."""
    parser = argparse.ArgumentParser(prog="python -m benchmarks.fleet", description=__doc__)
    parser.formatter_class = argparse.RawDescriptionHelpFormatter
    parser.add_argument("--workers", type=int, default=500)
    parser.add_argument("--tasks", type=int, default=900, help="number of task names")
    parser.add_argument("--spread", type=float, default=2.0, help="seconds to start all workers")
    parser.add_argument("--without-gossip", action="store_true", help="and without mingle")
    given = parser.parse_args()
    if min(given.workers, given.tasks, given.spread) <= 0:
        parser.error("--workers, --tasks and --spread must be positive")
    run_optimized()
    raise_limit()
    print(describe_python())
    with (
        tempfile.TemporaryDirectory(prefix="raftmq-fleet-") as folder,
        quietly_running(TimedCluster(Path(folder), shards=8)) as cluster,
        closing(LightClients()) as clients,
    ):
        addresses = [node.address for node in cluster.nodes]
        fleet = Fleet(clients, addresses, gossips=not given.without_gossip)
        measure(cluster, fleet, given.workers, given.tasks, given.spread)


if __name__ == "__main__":
    main()
