"""Compares the task throughput of two Celery workers that store results.

    python -m benchmarks.workers [OTHER] [--rounds 5] [--tasks 2000] [--pools "solo,prefork 2"]

OTHER is a directory with different `kombu_transport` and `broker` packages, such as another
checkout. Without it, the second worker runs this code with `confirm_results`, so it waits for each
result to be stored. The three nodes and the publisher always run this code. The workers alternate
and are compared round by round, so that other load on the machine affects both equally.
"""

import argparse
import os
import shutil
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass, field
from pathlib import Path

from celery import Celery, Signature, chord, group

from benchmarks import results_app
from benchmarks.optimized_python import check_same_python
from benchmarks.results_app import CONFIRM, KEPT, LATE, RESULTS, URL, application
from tests.support.cluster import ROOT, Cluster, die_with_parent, eventually, python_environment

WAIT_S = 120.0
START_S = 120.0
"""Worker startup timeout. With RabbitMQ's quorum queues, it first declares 28 delay queues."""
CHORD = 200
APPLICATION = Path(results_app.__file__)
"""Application module. It is copied for the worker because each version has its own `tests`."""


@dataclass(slots=True)
class Version:
    """A worker with one version of the code, and an application that sends to it."""

    app: Celery
    queue: str
    folder: Path
    processes: int
    figures: dict[str, list[float]] = field(default_factory=dict)

    def take(self, tasks: int, calls: int) -> None:
        """Run one round of all workloads and record the results."""
        for what, figure in (
            ("tasks per second", self._drained(tasks)),
            ("tasks per second, results ignored", self._drained(tasks, ignored=True)),
            ("delay().get(), ms", self._called(calls)),
            (f"chord of {CHORD}, ms", self._joined()),
        ):
            self.figures.setdefault(what, []).append(figure)

    def _drained(self, tasks: int, *, ignored: bool = False) -> float:
        """Return the tasks per second for draining a full queue, up to the last result.

        With `ignored`, only the last tasks store their results.
        """
        gate = self.folder / f"gate-{time.monotonic_ns()}"
        held = [self._sign("hold", str(gate)).delay() for _ in range(self.processes)]
        signs = [self._sign("add", n, n) for n in range(tasks)]
        for sign in signs[: -self.processes] if ignored else ():
            sign.set(ignore_result=True)
        results = group(signs)().results
        began = time.perf_counter()
        gate.touch()
        last = results[-self.processes :]
        assert all(isinstance(one.get(timeout=WAIT_S), int) for one in last)
        seconds = time.perf_counter() - began
        assert [one.get(timeout=WAIT_S) for one in held] == [None] * self.processes
        assert ignored or results[tasks // 2].get(timeout=WAIT_S) == tasks // 2 * 2
        return tasks / seconds

    def _sign(self, name: str, *arguments: object) -> Signature:
        return self.app.tasks[f"results.{name}"].s(*arguments).set(queue=self.queue)

    def _called(self, calls: int) -> float:
        taken = []
        for _ in range(calls):
            began = time.perf_counter()
            assert self._sign("add", 2, 3).delay().get(timeout=WAIT_S) == 5
            taken.append(time.perf_counter() - began)
        return statistics.median(taken) * 1e3

    def _joined(self) -> float:
        began = time.perf_counter()
        result = chord((self._sign("add", n, n) for n in range(CHORD)), self._sign("total"))()
        assert result.get(timeout=WAIT_S) == CHORD * (CHORD - 1)
        return (time.perf_counter() - began) * 1e3


def main() -> None:
    """Run the benchmark and print the results."""
    parser = argparse.ArgumentParser(prog="python -m benchmarks.workers", description=__doc__)
    parser.formatter_class = argparse.RawDescriptionHelpFormatter
    parser.add_argument("other", type=Path, nargs="?")
    parser.add_argument("--rounds", type=int, default=5)
    parser.add_argument("--tasks", type=int, default=2000, help="tasks per round")
    parser.add_argument("--calls", type=int, default=100, help="delay().get() calls per round")
    parser.add_argument("--pools", default="solo,prefork 2")
    parser.add_argument("--late", action="store_true", help="acknowledge late")
    given = parser.parse_args()
    with tempfile.TemporaryDirectory(prefix="raftmq-workers-") as name, ExitStack() as stack:
        cluster = stack.enter_context(Cluster(Path(name), shards=8))
        cluster.wait_ready()
        shutil.copy(APPLICATION, name)
        app = application(cluster.url)
        for pool in given.pools.split(","):
            with ExitStack() as workers:
                here, other = (
                    workers.enter_context(worker(app, Path(name), code, pool, late=given.late))
                    for code in (ROOT, given.other)
                )
                for version in (here, other):
                    version.take(100, 20)  # warm-up
                    version.figures.clear()
                for number in range(given.rounds):
                    for version in (here, other)[:: 1 if number % 2 else -1]:
                        version.take(given.tasks, given.calls)
            _report(pool, here, other)
    print(f"load average: {os.getloadavg()[0]:.1f} on {os.cpu_count()} cores")


@contextmanager
def worker(app: Celery, folder: Path, code: Path, pool: str, *, late: bool) -> Iterator[Version]:
    """Run a worker from the directory `code`, or this code with `confirm_results` if None."""
    kind, _, processes = pool.partition(" ")
    name = f"{kind}-{time.monotonic_ns()}"
    log = folder / f"{name}.log"
    command = [
        *(sys.executable, "-m", "celery", "-A", APPLICATION.stem, "worker", "-Q", name),
        *("--pool", kind, "--concurrency", processes or "1", "--loglevel", "WARNING"),
        *("--hostname", name, "--without-gossip", "--without-mingle"),
    ]
    environment = python_environment(
        **{URL: app.conf.broker_url, RESULTS: app.conf.result_backend},
        **{LATE: "yes" if late else "", CONFIRM: "" if code else "yes"},
        **{KEPT: str(app.conf.result_expires)},
        PYTHONPATH=str((code or ROOT).resolve()),
    )
    with (
        log.open("wb") as file,
        subprocess.Popen(
            command,
            cwd=folder,
            env=environment,
            stdout=file,
            stderr=file,
            preexec_fn=die_with_parent,
        ) as worker,
    ):
        try:
            eventually(
                lambda: app.control.ping([f"celery@{name}"], timeout=0.5),
                START_S,
                f"a worker, see {log}",
            )
            check_same_python([worker.pid])
            yield Version(app, name, folder, int(processes or 1))
        finally:
            worker.terminate()


def _report(pool: str, here: Version, other: Version) -> None:
    print(f"\n{pool}: medians of {len(here.figures['tasks per second'])} rounds", flush=True)
    print(f"{'':>32}{'here':>10}{'other':>10}{'here / other':>14}")
    for what, mine in here.figures.items():
        theirs = other.figures[what]
        ratio = statistics.median(a / b for a, b in zip(mine, theirs, strict=True))
        medians = f"{statistics.median(mine):10.1f}{statistics.median(theirs):10.1f}"
        print(f"{what:>32}{medians}{ratio:14.2f}", flush=True)


if __name__ == "__main__":
    main()
