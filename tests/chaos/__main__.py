"""Run a chaos test of locks, caches, tasks or workflows. Exit with code 1 on a violation."""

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
from tests.chaos.workflows.options import Options, add_arguments, given_options
from tests.chaos.workflows.run import WorkflowReport
from tests.chaos.workflows.run import run as run_workflows
from tests.support.host import use_fixed_readings
from tests.support.warm_start import Starter

THREADS = 2
"""Number of threads in each cache client process."""


def main() -> int:
    """Run the selected chaos test and print its report."""
    parser = argparse.ArgumentParser(prog="python -m tests.chaos", description=__doc__)
    runs = ["locks", "cache", "tasks", "workflows", "combined", "interruptions"]
    parser.add_argument("what", choices=runs)
    parser.add_argument("--seconds", type=float, default=600.0, help="duration of the run")
    parser.add_argument("--processes", type=int, default=10, help="number of lock client processes")
    parser.add_argument(
        "--clients",
        type=int,
        help="total number of lock clients (50), or of cache client processes (20)",
    )
    parser.add_argument("--rate", type=float, default=10.0, help="tasks per second")
    parser.add_argument("--nodes", type=int, default=3, help="nodes for the last three runs")
    parser.add_argument("--waiting", type=int, default=0, help="queued tasks for combined")
    parser.add_argument("--seed", type=int, default=1, help="seed for the workload and faults")
    parser.add_argument("--keep", type=Path, help="directory in which to keep the logs")
    add_arguments(parser)
    given = parser.parse_args()
    if given.waiting and given.what != "combined":
        parser.error("--waiting applies only to combined")
    chosen = given_options(given)
    if given.what != "workflows" and (others := chosen.keys() - {"seed", "nodes"}):
        parser.error(f"--{min(others).replace('_', '-')} applies only to workflows")
    try:
        given.options = Options(**chosen)
    except ValueError as error:
        parser.error(str(error))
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
) -> Report | CacheReport | TaskReport | CombinedReport | WorkflowReport:
    seconds, seed = given.seconds, given.seed
    if given.what == "tasks":
        return run_tasks(directory, seconds=seconds, per_s=given.rate, seed=seed)
    if given.what == "workflows":
        Starter.warm = True  # it restarts workers all the time
        return run_workflows(directory, given.options, seconds)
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
