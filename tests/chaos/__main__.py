"""Run a chaos test of locks, caches or tasks. Exit with code 1 if it finds a violation."""

from __future__ import annotations

import argparse
import sys
import tempfile
from pathlib import Path

from tests.chaos.cache.report import CacheReport
from tests.chaos.cache.run import run as run_cache
from tests.chaos.combined.run import CombinedReport
from tests.chaos.combined.run import run as run_combined
from tests.chaos.interruptions import run as run_interruptions
from tests.chaos.report import Report
from tests.chaos.run import run as run_locks
from tests.chaos.tasks.run import TaskReport
from tests.chaos.tasks.run import run as run_tasks
from tests.support.host import use_fixed_readings

THREADS = 2
"""Number of threads in each cache client process."""


def main() -> int:
    """Run the selected chaos test and print its report."""
    parser = argparse.ArgumentParser(prog="python -m tests.chaos", description=__doc__)
    parser.add_argument("what", choices=["locks", "cache", "tasks", "combined", "interruptions"])
    parser.add_argument("--seconds", type=float, default=600.0, help="duration of the run")
    parser.add_argument("--processes", type=int, default=10, help="number of lock client processes")
    parser.add_argument(
        "--clients",
        type=int,
        help="total number of lock clients (50), or of cache client processes (20)",
    )
    parser.add_argument("--rate", type=float, default=10.0, help="tasks per second")
    parser.add_argument("--nodes", type=int, default=3, help="nodes for combined and interruptions")
    parser.add_argument("--waiting", type=int, default=0, help="queued tasks for combined")
    parser.add_argument("--seed", type=int, default=1, help="seed for the workload and faults")
    parser.add_argument("--keep", type=Path, help="directory in which to keep the logs")
    given = parser.parse_args()
    if given.waiting and given.what != "combined":
        parser.error("--waiting applies only to combined")
    with tempfile.TemporaryDirectory(prefix="raftmq-chaos-") as scratch:
        directory = given.keep or Path(scratch)
        use_fixed_readings(directory)
        report = _run(given, directory)
        # The printed report has only the first ones.
        (directory / "violations.txt").write_text("\n".join(report.violations))
    print("\n".join(report.lines()))
    return 1 if report.violations else 0


def _run(
    given: argparse.Namespace, directory: Path
) -> Report | CacheReport | TaskReport | CombinedReport:
    seconds, seed = given.seconds, given.seed
    if given.what == "tasks":
        return run_tasks(directory, seconds=seconds, per_s=given.rate, seed=seed)
    if given.what == "combined":
        return run_combined(
            directory,
            seconds=seconds,
            per_s=given.rate,
            seed=seed,
            nodes=given.nodes,
            waiting=given.waiting,
        )
    if given.what == "interruptions":
        return run_interruptions(
            directory, seconds=seconds, per_s=given.rate, seed=seed, nodes=given.nodes
        )
    if given.what == "cache":
        processes = given.clients or 20
        return run_cache(
            directory, seconds=seconds, processes=processes, threads=THREADS, seed=seed
        )
    return run_locks(
        directory,
        seconds=seconds,
        processes=given.processes,
        clients=given.clients or 50,
        seed=seed,
    )


if __name__ == "__main__":
    sys.exit(main())
