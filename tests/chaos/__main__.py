"""Run a chaos test of locks, caches, tasks or workflows. Exit with code 1 on a violation."""

import argparse
import sys
import tempfile
from dataclasses import fields
from pathlib import Path

from tests.chaos.cache.report import CacheReport
from tests.chaos.cache.run import run as run_cache
from tests.chaos.combined.run import CombinedReport
from tests.chaos.combined.run import run as run_combined
from tests.chaos.interruptions import run as run_interruptions
from tests.chaos.report import Report
from tests.chaos.run import run as run_locks
from tests.chaos.tasks.options import Options as TaskOptions
from tests.chaos.tasks.run import TaskReport
from tests.chaos.tasks.run import run as run_tasks
from tests.chaos.tasks.workers import SLOTS
from tests.chaos.workflows.options import ACKS, FAULT_NAMES, Options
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
    _add_options(parser)
    given = parser.parse_args()
    if given.waiting and given.what != "combined":
        parser.error("--waiting applies only to combined")
    try:
        given.options = _read_options(given)
    except ValueError as error:
        parser.error(str(error))
    with tempfile.TemporaryDirectory(prefix="raftmq-chaos-") as scratch:
        directory = (given.keep or Path(scratch)).resolve()
        use_fixed_readings(directory)
        report = _run(given, directory)
        # The printed report has only the first ones.
        (directory / "violations.txt").write_text("\n".join(report.violations))
    print("\n".join(report.lines()))
    return 1 if report.violations else 0


def _add_options(parser: argparse.ArgumentParser) -> None:
    """Add the options that only some runs have. Those that are not given are left out."""
    group = parser.add_argument_group("Celery runs", argument_default=argparse.SUPPRESS)
    add = group.add_argument
    add("--pool", choices=["all", *SLOTS], help="for tasks (all) or workflows (prefork)")
    add("--backend", choices=["raftmq", "redis", "django", "none"], help="the result backend")
    add("--acks", choices=ACKS, help="for workflows and combined (stock)")
    add("--grace", type=float, help=f"silence_grace for tasks ({TaskOptions.grace:g})")
    add = parser.add_argument_group("workflows", argument_default=argparse.SUPPRESS).add_argument
    add("--workflows", type=int, help=f"number of workflows per seed ({Options.workflows})")
    add("--slots", type=int, help="fill so many slots of one worker before any task may finish")
    add("--only", type=int, help="run only the workflow with this number")
    add("--tasks", choices=["sync", "async"], help="async runs the steps as coroutines")
    add("--broker", choices=["raftmq", "redis"], help="redis checks the model, or is a peer")
    add("--faults", nargs="+", choices=["all", "none", *FAULT_NAMES], help="kinds of fault (all)")
    add("--results", choices=["stored", "ignored"], help="ignored sets task_ignore_result")
    add("--cancels", type=float, help="share of the workflows to cancel at a random moment (0)")
    add("--old-workers", type=int, choices=[0, 1, 2], help="how many run the latest release")
    add("--upgrade", choices=["finalized", "held"], help="held keeps the features of that release")


def _read_options(given: argparse.Namespace) -> Options | TaskOptions | None:
    kinds = {"workflows": Options, "tasks": TaskOptions}
    names = {what: {field.name for field in fields(kind)} for what, kind in kinds.items()}
    names["combined"] = {"acks"}
    chosen = vars(given).keys() & set().union(*names.values())
    own = names.get(given.what, set())
    if others := chosen - own - {"seed", "nodes"}:
        raise ValueError(f"--{min(others).replace('_', '-')} does not apply to {given.what}")
    values = {name: getattr(given, name) for name in chosen & own}
    values = {name: tuple(each) if name == "faults" else each for name, each in values.items()}
    return kinds[given.what](**values) if given.what in kinds else None


def _run(
    given: argparse.Namespace, directory: Path
) -> Report | CacheReport | TaskReport | CombinedReport | WorkflowReport:
    seconds, seed = given.seconds, given.seed
    Starter.warm |= given.options is not None  # those runs restart workers all the time
    if given.what == "tasks":
        return run_tasks(directory, given.options, seconds=seconds, per_s=given.rate)
    if given.what == "workflows":
        return run_workflows(directory, given.options, seconds)
    if given.what == "combined":
        return run_combined(
            directory,
            seconds=seconds,
            per_s=given.rate,
            seed=seed,
            nodes=given.nodes,
            waiting=given.waiting,
            acks=getattr(given, "acks", "stock"),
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
