"""The fault injection workloads. Each runs for a given time and returns its results."""

import math
import time
from collections import Counter
from collections.abc import Callable
from dataclasses import dataclass, field
from pathlib import Path

from tests.chaos.cache.run import run as run_cache
from tests.chaos.combined.run import run as run_combined
from tests.chaos.evidence.tasks import run as run_tasks
from tests.chaos.histories.calls import Call, CallType
from tests.chaos.histories.jepsen import written
from tests.chaos.run import run as run_locks
from tests.chaos.tasks.options import BACKENDS
from tests.chaos.tasks.options import Options as TaskOptions
from tests.chaos.tasks.run import run as run_results
from tests.chaos.workflows.options import ACKS, Options
from tests.chaos.workflows.plan import TIME_LIMITS, FaultKind
from tests.chaos.workflows.run import run as run_workflows
from tests.simulation.levels import LEVELS
from tests.simulation.violation import Violation
from tests.support.warm_start import Starter


@dataclass
class Results:
    """The accumulated results of one workload."""

    seconds: float = 0.0  #: time during which faults were injected
    checked: int = 0  #: number of tasks, workflows or calls checked
    unconfirmed: int = 0  #: tasks whose sender got an error
    repeated: int = 0  #: tasks that ran again, marked as redelivered
    undecided: int = 0  #: locks whose linearizability check was inconclusive
    faults: Counter[str] = field(default_factory=Counter)
    resumable: Counter[str] = field(default_factory=Counter)  #: see `resumptions.summarize`
    violations: list[str] = field(default_factory=list)
    seeds: list[int] = field(default_factory=list)
    histories: dict[str, str] = field(default_factory=dict)  #: of the last run, by key

    def add(self, other: Results) -> None:
        """Add the results of another run."""
        self.seconds += other.seconds
        self.checked += other.checked
        self.unconfirmed += other.unconfirmed
        self.repeated += other.repeated
        self.undecided += other.undecided
        self.faults.update(other.faults)  # unlike +=, this keeps the faults that never occurred
        self.resumable.update(other.resumable)
        self.violations += other.violations
        self.seeds += other.seeds
        self.histories = other.histories or self.histories


SIMULATION_SEED_OFFSET = 100_000
"""Keeps the simulated seeds apart from those of `make sim`."""

TASKS_PER_S = 4.0
"""Publish rate of the results and features workloads. It is low because workers are often down."""

FEATURES, WORKFLOWS = "Celery features", "Celery workflows"
SHARES = {FEATURES: 0.6, WORKFLOWS: 0.2}
"""The shares of the time for the main workloads. The other real workloads split the rest."""
MAIN_RUN_S_MAX = 300.0
"""Long enough for every kind of fault, including an interruption of a minute."""
RUN_S_MAX = 120.0
"""Maximum duration of any other run. Longer histories take much longer to check."""

WORKFLOW_VARIANTS = (
    ("prefork", "sync"),
    ("prefork", "async"),
    ("threads", "async"),
    ("gevent", "sync"),
)
"""The pool and the kind of task, which the rounds use in turn."""
WORKFLOW_SEEDS_PER_RUN = 100
WORKFLOW_FAULTS = {
    FaultKind.PROCESS: "pool processes killed",
    FaultKind.WORKER: "workers killed",
    FaultKind.RECOVERY: "workers killed while recovering a task",
    FaultKind.NODE: "nodes killed",
    FaultKind.CUT: "workers cut off",
    FaultKind.OUTAGE: "all workers killed for a simulated hour",
    **dict.fromkeys(TIME_LIMITS, "time limits exceeded"),
}
"""The page's name for each kind of fault."""

Workload = Callable[[Path, float, int], Results]
"""A workload, called with the log directory, the duration in seconds and the seed."""


def tasks(directory: Path, seconds: float, seed: int) -> Results:
    """Check the delivery of Celery tasks under faults."""
    report = run_tasks(directory, seconds=seconds, seed=seed)
    return Results(
        seconds,
        report.confirmed,
        unconfirmed=report.unconfirmed,
        repeated=report.repeated,
        faults=report.faults,
        violations=report.violations,
        seeds=[seed],
    )


def results(directory: Path, seconds: float, seed: int) -> Results:
    """Check task results and chords under faults, with every pool and each backend in turn."""
    options = TaskOptions(seed, backend=BACKENDS[seed % len(BACKENDS)])
    report = run_results(directory, options, seconds=seconds, per_s=TASKS_PER_S)
    return Results(
        report.seconds,
        report.ends.total(),
        faults=report.faults,
        violations=report.violations,
        seeds=[seed],
    )


def features(directory: Path, seconds: float, seed: int) -> Results:
    """Check all task features together under faults, deploys, interruptions and lost disks."""
    nodes = 3 if seed % 2 else 5  # with five, each shard is on only some of the nodes
    acks = ACKS[seed % len(ACKS)]
    report = run_combined(
        directory, seconds=seconds, per_s=TASKS_PER_S, seed=seed, nodes=nodes, acks=acks
    )
    return Results(
        seconds,
        report.outcomes.total(),
        resumable=report.resumable,
        faults=report.faults,
        violations=report.violations,
        seeds=[seed],
    )


def workflows(directory: Path, seconds: float, seed: int) -> Results:
    """Check random workflows under every kind of fault that their pool allows."""
    pool, kind = WORKFLOW_VARIANTS[seed % len(WORKFLOW_VARIANTS)]
    acks = ACKS[seed % len(ACKS)]
    options = Options(seed * WORKFLOW_SEEDS_PER_RUN, pool=pool, tasks=kind, acks=acks, cancels=0.2)
    Starter.warm = True  # it restarts workers all the time
    began = time.monotonic()
    report = run_workflows(directory, options, seconds)
    return Results(
        time.monotonic() - began,
        report.work["workflows"] + report.work["resends"],
        faults=Counter(WORKFLOW_FAULTS[FaultKind(name)] for name in report.faults.elements()),
        violations=report.violations,
        seeds=[seed],
    )


def locks(directory: Path, seconds: float, seed: int) -> Results:
    """Check locks, and a register that they protect, under faults."""
    report = run_locks(directory, seconds=seconds, processes=4, clients=16, seed=seed, think_s=0.15)
    return Results(
        seconds,
        report.verdict.operations,
        undecided=len(report.verdict.undecided),
        faults=_of_clients(report.faults, "lockers"),
        violations=report.violations,
        seeds=[seed],
    )


def cache(directory: Path, seconds: float, seed: int) -> Results:
    """Check the cache under faults."""
    report = run_cache(directory, seconds=seconds, processes=6, threads=2, seed=seed)
    return Results(
        seconds,
        report.verdict.calls,
        faults=_of_clients(report.faults, "callers"),
        violations=report.violations,
        seeds=[seed],
        histories=histories(report.calls),
    )


def _of_clients(faults: Counter[str], who: str) -> Counter[str]:
    """Return the fault counts with `who` replaced by "clients", the term in the manual."""
    return Counter({fault.replace(who, "clients"): times for fault, times in faults.items()})


def histories(calls: list[Call]) -> dict[str, str]:
    """Return the history of each key in Jepsen's format, except for volatile keys and counters."""
    by_key: dict[str, list[Call]] = {}
    for call in calls:
        by_key.setdefault(call.key, []).append(call)
    return {
        key.rpartition("/")[2]: written(each)
        for key, each in sorted(by_key.items())
        if key.startswith("kept/") and all(call.did is not CallType.COUNT for call in each)
    }


def simulation(directory: Path, seconds: float, seed: int) -> Results:
    """Simulate one seed at every level, for that level's usual duration."""
    seed += SIMULATION_SEED_OFFSET
    found = Results(seeds=[seed])
    for name, level in LEVELS.items():
        try:
            outcome = level.run(seed, level.chaos_ms)
        except Violation as violation:
            found.violations.append(f"seed {seed} of level {name}: {violation}")
        else:
            found.seconds += outcome.simulated_ms / 1000
            found.checked += outcome.confirmed
            found.faults.update(outcome.faults)
    return found


WORKLOADS: dict[str, Workload] = {
    "Celery tasks": tasks,
    "Celery results": results,
    FEATURES: features,
    WORKFLOWS: workflows,
    "locks": locks,
    "cache": cache,
    "simulation": simulation,
}


def plan_rounds(total_s: float) -> list[dict[str, float]]:
    """Divide the time into rounds, each of which maps its workloads to their durations."""
    main = {name: (total_s * share, MAIN_RUN_S_MAX) for name, share in SHARES.items()}
    rest_s = total_s - sum(seconds for seconds, _ in main.values())
    other_s = rest_s / len(WORKLOADS.keys() - {*main, "simulation"})
    budgets = dict.fromkeys(WORKLOADS, (other_s, RUN_S_MAX)) | main
    rounds: dict[int, dict[str, float]] = {}
    for name, (seconds, longest_s) in budgets.items():
        for number in range(count := math.ceil(seconds / longest_s)):
            rounds.setdefault(number, {})[name] = seconds / count
    return list(rounds.values())
