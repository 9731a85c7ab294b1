"""`make bench-chords`: measures the CPU time per task of a small and a large chord.

    python -m benchmarks.chords [--parts 2000 20000] [--outcomes succeeds fails revoked]

Each chord gets a new node and a new prefork worker with `safe_defaults`. The producer sends the
chord and waits for its body. In a chord that fails, the last part raises an exception. A revoked
chord's header is revoked as soon as it has been sent.
"""

import argparse
import os
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import NamedTuple

from celery import Celery, chord
from celery.exceptions import ChordError, TaskRevokedError

from benchmarks.meter import Meter, process_cpu_s
from benchmarks.quiet_cluster import pids_of, quietly_running
from benchmarks.results_app import URL
from benchmarks.timed_cluster import TimedCluster
from benchmarks.timed_node import NOTED_MS
from kombu_transport import safe_defaults
from tests.support.cluster import eventually, python_environment

OUTCOMES = ("succeeds", "fails", "revoked")
PROCESSES = 4
WARM_UP_PARTS = 40
WAIT_S = 1800.0


class Cost(NamedTuple):
    """CPU time per task, in microseconds."""

    producer: float
    worker: float
    node: float


def application(url: str) -> Celery:
    """Create the application with `url` as its broker and result backend."""
    app = Celery("chords", broker=url, backend=url, set_as_current=False)
    safe_defaults(app)

    @app.task(name="chords.part", shared=False)
    def part(number: int, *, fails: bool) -> int:
        if fails:
            raise ValueError(number)
        return number

    @app.task(name="chords.total", shared=False)
    def total(numbers: list[int]) -> int:
        return sum(numbers)

    return app


app = application(os.environ.get(URL, "memory://"))


def main() -> None:
    """Run the benchmark and print the results."""
    parser = argparse.ArgumentParser(prog="python -m benchmarks.chords", description=__doc__)
    parser.formatter_class = argparse.RawDescriptionHelpFormatter
    parser.add_argument("--parts", type=int, nargs="+", default=[2000, 20_000])
    parser.add_argument("--outcomes", nargs="+", choices=OUTCOMES, default=OUTCOMES)
    given = parser.parse_args()
    for outcome in given.outcomes:
        first, *others = (_measure(outcome, parts) for parts in given.parts)
        for parts, cost in zip(given.parts[1:], others, strict=True):
            ratios = zip(Cost._fields, cost, first, strict=True)
            text = ", ".join(f"{who} {large / small:.2f}" for who, large, small in ratios)
            print(f"  cost per task of {parts:,} parts relative to {given.parts[0]:,}: {text}")


def _measure(outcome: str, parts: int) -> Cost:
    with (
        tempfile.TemporaryDirectory(prefix="raftmq-chords-") as folder,
        quietly_running(TimedCluster(Path(folder), nodes=1)) as cluster,
        _worker(cluster.url, Path(folder) / "worker.log") as pids,
        application(cluster.url) as producer,
    ):
        _run(producer, "succeeds", WARM_UP_PARTS)
        since, before = time.time(), sum(map(process_cpu_s, pids))
        with Meter(pids_of(cluster)) as meter:
            _run(producer, outcome, parts)
        seconds = meter.client_cpu_s, sum(map(process_cpu_s, pids)) - before, meter.server_cpu_s
        longest_ms = max(cluster.long_turns(since), default=NOTED_MS)
        producer.backend.client.close()
    cost = Cost(*(1e6 * each / parts for each in seconds))
    print(
        f"{outcome}, {parts:,} parts: {meter.seconds:.1f} s; CPU per task: producer "
        f"{cost.producer:,.0f} us, worker {cost.worker:,.0f} us, node {cost.node:,.0f} us; "
        f"longest loop iteration {longest_ms:.0f} ms",
        flush=True,
    )
    return cost


def _run(producer: Celery, outcome: str, parts: int) -> None:
    part, total = producer.tasks["chords.part"], producer.tasks["chords.total"]
    failing = parts - 1 if outcome == "fails" else None
    result = chord([part.s(n, fails=n == failing) for n in range(parts)], total.s())()
    if outcome == "revoked":
        result.parent.revoke()
    # A part's error can reach the producer before the chord has ended.
    with suppress(ValueError, TaskRevokedError, ChordError):
        result.get(timeout=WAIT_S)
    value = result.get(timeout=WAIT_S, propagate=False)
    if outcome == "succeeds":
        assert value == sum(range(parts)), value
    else:
        assert isinstance(value, ChordError), value


@contextmanager
def _worker(url: str, log: Path) -> Iterator[list[int]]:
    """Run a worker, and yield the IDs of its main process and its pool processes."""
    command = [
        *(sys.executable, "-m", "celery", "-A", "benchmarks.chords", "worker"),
        *("--concurrency", str(PROCESSES), "--without-mingle"),
    ]
    with log.open("wb") as file:
        worker = subprocess.Popen(
            command, env=python_environment(**{URL: url}), stdout=file, stderr=file
        )
    try:
        children = Path(f"/proc/{worker.pid}/task/{worker.pid}/children")
        eventually(lambda: len(children.read_text().split()) == PROCESSES, 60, f"a pool, see {log}")
        yield [worker.pid, *map(int, children.read_text().split())]
    finally:
        worker.terminate()
        worker.wait(60)


if __name__ == "__main__":
    main()
