"""The lifecycle invariants of the combined workload, as functions of what clients observed."""

from collections import defaultdict
from collections.abc import Collection, Iterator
from dataclasses import dataclass, field
from datetime import datetime
from enum import Enum
from itertools import pairwise
from typing import Any, NamedTuple

from tests.chaos.combined.resumptions import ITEMS

RATE = 3
"""Starts per second and tenant that the queue of the task `limited` allows."""
PERIOD_S = 2
LOST = "WorkerLostError"
FINAL_ROWS = {"success", "failure", "merged", "lost", "revoked", "rejected"}


class Outcome(Enum):
    CONFIRMED = "confirmed"
    REJECTED = "rejected or rolled back"
    UNKNOWN = "unconfirmed"


@dataclass
class Call:
    """A task that the producer tried to send. A task returns its label."""

    task: str
    label: int
    id: str
    tenant: str
    sent_s: float
    outcome: Outcome = Outcome.UNKNOWN
    parts: list[Call] = field(default_factory=list)  #: of a chord's body
    result: Any = None  #: the return value or the name of the exception; None without a final state

    def __str__(self) -> str:
        return f"{self.task} {self.label} ({self.id})"


class Run(NamedTuple):
    task: str
    label: str
    id: str
    redelivered: bool
    started_s: float


class Pause(NamedTuple):
    task: str
    confirmed_s: float
    resuming_s: float


def violations(
    calls: list[Call],
    runs: list[Run],
    pauses: list[Pause],
    history: dict[str, list[str]],
    kept: Collection[str] = (),
    acks: str = "safe",
) -> list[str]:
    """Return a description of each broken promise.

    `history` has the states by task ID, and `kept` the IDs in `celery.lost`.
    """
    by_call = defaultdict(list)
    for run in runs:
        by_call[run.task, run.label].append(run)
    lost = [call for call in calls if call.id in kept]
    known = {call.id for call in calls} | {run.id for run in runs}
    unstarted = len({*kept} - known)  # errbacks or periodic runs, whose IDs only a run reveals
    omissions = [*_missing_periods(runs)]
    found = [*_check_rate(calls, by_call), *_check_schedule(runs)]
    for call in calls:
        rows, own = history.get(call.id, []), by_call[call.task, str(call.label)]
        faults = [*_check_runs(call, own, pauses, rows)]
        if len(own) > 1 and _is_early(call.task, acks):
            faults.append(f"started {len(own)} times without acks_late")
        if call.outcome is Outcome.CONFIRMED:
            faults += _check_loss(call, lost, acks)
            faults += _check_final_state(call, by_call, rows)
            if call.task == "failing" and call.result and not by_call["errback", str(call.label)]:
                omissions.append(f"{call} failed without calling its errback")
        found += [f"{call} {fault}" for fault in faults]
    return found + (omissions if len(omissions) > unstarted else [])


def _is_early(task: str, acks: str) -> bool:
    return task == "early" or (acks == "stock" and task != "export")


def _check_loss(call: Call, lost: list[Call], acks: str) -> Iterator[str]:
    """A task is kept if, and only if, its result is that it was lost."""
    may_be_lost = call.task == "early" or (acks != "safe" and call.task != "export")
    if call in lost and call.result != LOST:
        yield f"is kept, although its result is {call.result!r}"
    elif call.result == LOST and not may_be_lost:
        yield f"has the wrong result {LOST}"
    elif call.result == LOST and not any(_runs_for(each, call) for each in lost):
        yield "is lost, but not kept"


def _runs_for(run: Call, call: Call) -> bool:
    """A unique task may have been merged into a newer call."""
    return run is call or (run.task == call.task == "render" and run.label > call.label)


def _check_runs(call: Call, runs: list[Run], pauses: list[Pause], rows: list[str]) -> Iterator[str]:
    if runs and call.outcome is Outcome.REJECTED:
        yield f"ran although it was {call.outcome.value}"
    # A run that stops at a checkpoint does not count as a delivery.
    first_deliveries = sum(not run.redelivered for run in runs) - rows.count("interrupted")
    if first_deliveries > 1:
        yield "was queued twice"
    for task, confirmed_s, resuming_s in pauses:
        is_affected = task == call.task and call.sent_s > confirmed_s
        if is_affected and any(run.started_s < resuming_s for run in runs):
            yield "ran while it was paused"


def _check_final_state(call: Call, by_call: dict, rows: list[str]) -> Iterator[str]:
    if call.result is None:
        yield "has no final state"
        return
    if not _is_valid_result(call, call.result, by_call):
        yield f"has the wrong result {call.result!r}"
    finals = sum(state in FINAL_ROWS for state in rows)
    if finals != 1:
        yield f"has the history {rows}"


def _is_valid_result(call: Call, result: Any, by_call: dict) -> bool:
    if result == LOST:  # see `_check_loss`
        return result == call.result
    if result == "ChordError":
        return any(part.result == LOST for part in call.parts)
    if call.task == "render":  # it may have been merged into a newer call
        return bool(by_call["render", str(result)]) and result >= call.label
    if not by_call[call.task, str(call.label)]:
        return False
    if call.task == "export":
        return result == [call.label + item for item in range(ITEMS)]
    if call.parts:
        return len(result) == len(call.parts) and all(
            _is_valid_result(part, value, by_call)
            for part, value in zip(call.parts, result, strict=True)
        )
    return result == ("LookupError" if call.task == "failing" else call.label)


def _check_rate(calls: list[Call], by_call: dict) -> Iterator[str]:
    starts = defaultdict(list)
    for call in calls:
        # A suspended worker can start a task after losing it, and that task then runs twice.
        if call.task == "limited" and len(runs := by_call[call.task, str(call.label)]) == 1:
            starts[call.tenant].append(runs[0].started_s)
    for tenant, times in starts.items():
        times.sort()
        for first, last in zip(times, times[RATE:], strict=False):
            if last - first < 1:
                yield f"tenant {tenant} exceeded its rate at {last:.3f}"


def _check_schedule(runs: list[Run]) -> Iterator[str]:
    ids = defaultdict(set)
    for run in runs:
        if run.task == "periodic":
            ids[datetime.fromisoformat(run.label)].add(run.id)
    for due, sent in ids.items():
        if len(sent) > 1:
            yield f"the periodic run of {due} was sent twice"


def _missing_periods(runs: list[Run]) -> Iterator[str]:
    times = sorted({datetime.fromisoformat(run.label) for run in runs if run.task == "periodic"})
    for earlier, later in pairwise(times):
        for _ in range(int((later - earlier).total_seconds()) // PERIOD_S - 1):
            yield f"no periodic run was sent between {earlier} and {later}"
