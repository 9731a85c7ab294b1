"""`make bench NAME=watchers`: measures what it costs one process to watch many workflows.

    python -m benchmarks.watchers --workflows 10000 --steps 2 --unrelated 0

This process queues the chains on three nodes, and starts an `async for` loop for each. The start
lasts until every loop has its total. After a while, a worker with many threads runs the chains, and
another process finishes unrelated tasks at a fixed rate. All that is first done without watching,
and the nodes' CPU is the difference.

A delay lasts from the return of a step's function until the loop has counted that step. For the
last step, it lasts until the state is `succeeded`, and then until the loop has ended.
"""

import argparse
import asyncio
import multiprocessing
import os
import random
import sys
import tempfile
import time
from collections.abc import Iterator
from contextlib import contextmanager, redirect_stdout
from pathlib import Path

from celery import Celery, chain

from benchmarks import blocks, history
from benchmarks.meter import process_cpu_s
from benchmarks.production_load import count
from benchmarks.quiet_cluster import pids_of, quietly_running
from raftmq import publish_together, workflow
from tests.support.celery_app import URL, append
from tests.support.celery_worker import Worker, lines_of
from tests.support.cluster import Cluster

QUEUE = "steps"
THREADS_MAX = 1000

app = Celery("watchers", broker=os.environ.get(URL), set_as_current=False)


@app.task(name="step", shared=False)
def step(log: str, number: int, done: int, seconds: float) -> None:
    time.sleep(seconds)
    append(log, number, done, time.time())


class Scenario:
    """One run on a new cluster."""

    def __init__(self, given: argparse.Namespace, cluster: Cluster, *, is_watched: bool) -> None:
        self._given, self._cluster, self._is_watched = given, cluster, is_watched
        self._log = cluster.directory / "steps"
        self._seen: dict[tuple[int, int], float] = {}
        self._ended: dict[int, float] = {}
        self._known: set[int] = set()
        self.cores: dict[str, tuple[float, float]] = {}  #: of this process and the nodes
        self.seconds: dict[str, float] = {}

    async def run(self) -> None:
        given = self._given
        with Celery(broker=self._cluster.url, set_as_current=False) as sender:
            with publish_together():
                ids = [self._send(sender, number) for number in range(given.workflows)]
            watched = enumerate(ids if self._is_watched else ())
            with self._measuring("Start"):
                loops = [asyncio.create_task(self._watch(sender, *each)) for each in watched]
                await asyncio.sleep(0 if loops else 1)
                while len(self._known) < len(loops):  # noqa: ASYNC110
                    await asyncio.sleep(0.05)
            with self._measuring("Queued"):
                await asyncio.sleep(given.queued)
            with self._working(), self._measuring("Running"):
                while not self._has_ended():  # noqa: ASYNC110
                    await asyncio.sleep(1)
                await asyncio.gather(*loops)  # stopping the worker blocks the event loop

    def _send(self, sender: Celery, number: int) -> str:
        given, chance = self._given, random.Random(number)
        mean_s = given.seconds / given.steps * min(1, THREADS_MAX / given.workflows)
        calls = [
            (str(self._log), number, done, chance.uniform(0, 2 * mean_s))
            for done in range(1, given.steps + 1)
        ]
        steps = [sender.signature("step", call, immutable=True, queue=QUEUE) for call in calls]
        return str(chain(steps, app=sender).delay().id)

    async def _watch(self, sender: Celery, number: int, id: str) -> None:
        async for status in workflow(sender, id).watch():
            if status.total:
                self._known.add(number)
            steps = self._given.steps
            counted = steps if status.state == "succeeded" else min(status.done, steps - 1)
            for done in range(1, counted + 1):
                self._seen.setdefault((number, done), time.time())
        self._ended[number] = time.time()

    def _has_ended(self) -> bool:
        ended = self._log.read_bytes().count(b"\n") if self._log.exists() else 0
        return bool(ended >= self._given.workflows * self._given.steps)

    @contextmanager
    def _measuring(self, phase: str) -> Iterator[None]:
        def read() -> tuple[float, float, float]:
            nodes_s = sum(map(process_cpu_s, pids_of(self._cluster)))
            return time.monotonic(), time.process_time(), nodes_s

        before = read()
        yield
        seconds, own_s, nodes_s = (new - old for old, new in zip(before, read(), strict=True))
        self.cores[phase] = own_s / seconds, nodes_s / seconds
        self.seconds[phase] = seconds

    @contextmanager
    def _working(self) -> Iterator[None]:
        url, rate = self._cluster.url, self._given.unrelated
        unrelated = multiprocessing.Process(target=history.work, args=(url, 0, rate * 3600, rate))
        with Worker(
            url,
            self._cluster.directory,
            application="benchmarks.watchers",
            queue=QUEUE,
            pool="threads",
            concurrency=min(THREADS_MAX, self._given.workflows),
            arguments=("--loglevel", "WARNING"),
        ):
            unrelated.start()
            try:
                yield
            finally:
                unrelated.kill()
                unrelated.join()

    def delays(self) -> list[list[float]]:
        """Return the sorted delays of the earlier steps, the final states and the loops' ends."""
        steps, states, ends = [], [], []
        for number, done, at in lines_of(self._log):
            delay = self._seen[int(number), int(done)] - float(at)
            if int(done) < self._given.steps:
                steps.append(delay)
            else:
                states.append(delay)
                ends.append(self._ended[int(number)] - float(at))
        return [sorted(each) for each in (steps, states, ends)]


def _run(given: argparse.Namespace, *, is_watched: bool) -> tuple[Scenario, list[list[float]]]:
    with (
        redirect_stdout(sys.stderr),  # the worker's log
        tempfile.TemporaryDirectory(prefix="raftmq-watchers-") as name,
        quietly_running(Cluster(Path(name), shards=8)) as cluster,
    ):
        asyncio.run((scenario := Scenario(given, cluster, is_watched=is_watched)).run())
        return scenario, scenario.delays() if is_watched else []


def main() -> None:
    """Run the benchmark and print its tables."""
    parser = argparse.ArgumentParser(prog="python -m benchmarks.watchers", description=__doc__)
    parser.formatter_class = argparse.RawDescriptionHelpFormatter
    parser.add_argument("--workflows", type=count, default=1000, help="default: %(default)s")
    parser.add_argument("--steps", type=count, default=4, help="per chain; default: %(default)s")
    parser.add_argument("--queued", type=count, default=10, help="seconds before the worker starts")
    parser.add_argument("--seconds", type=count, default=30, help="a chain's mean duration")
    parser.add_argument("--unrelated", type=int, default=2000, help="other tasks per second")
    given = parser.parse_args()
    (plain, _), (watched, delays) = _run(given, is_watched=False), _run(given, is_watched=True)
    cores = [["Phase", "Seconds", "Watching process, cores", "Nodes, additional cores"]]
    for phase, (own, nodes) in watched.cores.items():
        added = nodes - plain.cores[phase][1]
        cores.append([phase, f"{watched.seconds[phase]:.1f}", f"{own:.2f}", f"{added:.2f}"])
    times = [["Delay, s", "Median", "p99", "Maximum"]]
    for name, found in zip(("Step", "Final state", "End of loop"), delays, strict=True):
        shares = (0.5, 0.99, 1) if found else ()
        times.append([name, *(f"{found[round(at * (len(found) - 1))]:.2f}" for at in shares)])
    print(f"\nOn {blocks.machine()}:\n\n{blocks.markdown(cores)}\n\n{blocks.markdown(times)}\n")


if __name__ == "__main__":
    main()
