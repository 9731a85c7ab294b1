"""Combines the task counters from all shards into statistics by task name and time interval."""

import time
from array import array
from collections import defaultdict
from collections.abc import Iterable
from dataclasses import dataclass, field
from functools import cache
from itertools import compress
from operator import itemgetter
from typing import Any, Final

import msgspec

from broker.wire.task_counts import (
    BUCKETS,
    COUNT_NAMES,
    NO_RUNS,
    TaskCounts,
    add_states,
    quantile,
    unpack_page,
)
from broker.wire.task_ends import EndState
from broker.wire.tasks import matches_task_name

TASK_STEPS_MAX: Final = 200_000
"""Maximum number of per-interval data points for all task names combined.

The task names with the most runs get their data points first.
"""
PAUSE_UNITS: Final = 300
"""Work after which other threads get to run. One unit corresponds to about a microsecond."""
_SUCCESS: Final = int(EndState.SUCCESS)


class Figures(msgspec.Struct, frozen=True, kw_only=True):
    """Statistics for the runs that finished in a period.

    Counts are exact, and percentiles are accurate to within 12.5%. A duration is null if no task
    ran.
    """

    runs: int  #: number of runs in any state
    failed: int  #: final failures: the states failure, rejected and lost
    states: dict[str, int]  #: number of runs by state, omitting states with none
    ran_median_s: float | None
    ran_p95_s: float | None
    ran_total_s: float  #: total time for which the runs occupied worker slots
    waited_median_s: float | None
    waited_p95_s: float | None


class StepFigures(Figures, frozen=True, kw_only=True):
    """Task statistics for one time interval."""

    at_ms: int  #: start of the interval


class LastFailure(msgspec.Struct, frozen=True, kw_only=True):
    """The most recent failed run for a task name."""

    at_ms: int
    task_id: str
    error: str
    message: str


class TaskFigures(Figures, frozen=True, kw_only=True):
    """Statistics for one task name."""

    task: str
    last_failure: LastFailure | None
    steps: list[tuple[int, int, int]]  #: (start, runs, failed) for each interval with runs
    other_steps: list[tuple[int, int, int]] = []
    """(start, retried, other) for each interval with runs that neither succeeded nor failed."""
    crashed: int | None = None
    """Runs in the state retry whose process died. `raftmq task stats` and the HTTP API count those
    that are still in the history. Null if the history was not read.
    """
    crashed_ms: int | None = None  #: time of the last of these runs


class TaskNumbers(msgspec.Struct, frozen=True, kw_only=True):
    """Statistics for the tasks that finished between `since_ms` and now.

    Intervals start at multiples of `step_ms`, so only the last one can still change.
    """

    since_ms: int
    now_ms: int  #: current time on the cluster's clock
    step_ms: int
    total: Figures
    tasks: list[TaskFigures]  #: sorted by number of runs, descending
    steps: list[StepFigures]  #: totals per interval, oldest first; empty ones are omitted
    tasks_without_steps: int = 0  #: number of task names whose `steps` were dropped for size


class _Pacer:
    """Releases the GIL often, because statistics are also computed in a thread of the node.

    Otherwise, the event loop would wait 5 ms for the GIL after each of its system calls.
    """

    def __init__(self) -> None:
        self._units = 0

    def spend(self, units: int) -> None:
        self._units += units
        if self._units >= PAUSE_UNITS:
            self._units = 0
            time.sleep(1e-6)


@dataclass(slots=True)
class _Sums:
    """The sums of one task name or interval. Unlike `TaskCounts`, they are fast to add to."""

    succeeded: int = 0  #: runs in slices that have only successes
    #: the states of the other slices, the total run time and the last failure
    counts: TaskCounts = field(default_factory=TaskCounts)
    ran: list[int] = field(default_factory=lambda: [0] * BUCKETS)
    waited: list[int] = field(default_factory=lambda: [0] * BUCKETS)
    #: for a task name, a flat list of (start of the interval, runs) for each slice
    runs: array[int] = field(default_factory=lambda: array("q"))
    #: likewise (start, failed, retried, other), without the slices that have only successes
    exceptions: array[int] = field(default_factory=lambda: array("q"))

    def total(self) -> TaskCounts:
        return msgspec.structs.replace(
            self.counts,
            states=add_states(self.counts.states, [self.succeeded, *NO_RUNS[1:]]),
            ran_us=min(self.counts.ran_us, 1 << 62),
            ran=dict(compress(enumerate(self.ran), self.ran)),
            waited=dict(compress(enumerate(self.waited), self.waited)),
        )

    def add_exceptions(self, at_ms: int, more: TaskCounts) -> None:
        """Add the states and the last failure of a slice that has not only successes."""
        own, states, failed = self.counts, more.states, more.failed
        own.states = add_states(own.states, states)
        retried, succeeded = states[EndState.RETRY], states[EndState.SUCCESS]
        self.exceptions.extend((at_ms, failed, retried, sum(states) - failed - retried - succeeded))
        if more.failed_ms and more.failed_ms >= own.failed_ms:
            own.failed_ms, own.failed_id = more.failed_ms, more.failed_id
            own.error, own.message = more.error, more.message

    def steps(self) -> tuple[list[tuple[int, int, int]], list[tuple[int, int, int]]]:
        """Return `TaskFigures.steps` and `TaskFigures.other_steps`."""
        runs = _sum_by_time(self.runs, 2, 1)
        failed, retried, other = (_sum_by_time(self.exceptions, 4, at) for at in (1, 2, 3))
        return (
            [(at_ms, runs[at_ms], failed.get(at_ms, 0)) for at_ms in sorted(runs)],
            [(at, retried[at], other[at]) for at in sorted(other) if retried[at] or other[at]],
        )


def _sum_by_time(rows: array[int], width: int, column: int) -> dict[int, int]:
    times, values = rows[::width], rows[column::width]
    sums = dict(zip(times, values, strict=True))
    if len(sums) < len(times):
        sums = dict.fromkeys(sums, 0)
        for at_ms, value in zip(times, values, strict=True):
            sums[at_ms] += value
    return sums


def aggregate_stats(
    pages: Iterable[bytes], *, since_ms: int, until_ms: int, now_ms: int, step_ms: int, task: str
) -> TaskNumbers:
    """Combine the task counters that the shards returned into statistics.

    `task` filters by task name, as in `TaskFilter`.
    """
    names: defaultdict[str, _Sums] = defaultdict(_Sums)
    steps: defaultdict[int, _Sums] = defaultdict(_Sums)
    pacer, is_wanted = _Pacer(), cache(lambda name: matches_task_name(name, task))
    for start_ms, counted in (each for page in pages for each in unpack_page(page)):
        pacer.spend(len(counted))
        if start_ms < since_ms or 0 < until_ms <= start_ms:
            continue
        at_ms = start_ms - start_ms % step_ms
        if wanted := [each for each in counted.items() if not task or is_wanted(each[0])]:
            _add_slice(names, steps[at_ms], at_ms, wanted, pacer)
    total, totals = TaskCounts(), []
    for name, sums in names.items():
        total.add(counts := sums.total())
        totals.append((-sum(counts.states), name, counts))
        pacer.spend(30)
    tasks, budget = [], TASK_STEPS_MAX
    for _, name, counts in sorted(totals, key=itemgetter(0, 1)):
        sums = names.pop(name)
        points, other_points = sums.steps() if budget >= 0 else ([], [])
        budget -= len(points)
        tasks.append(
            TaskFigures(
                task=name,
                last_failure=_last_failure(counts),
                steps=points if budget >= 0 else [],
                other_steps=other_points if budget >= 0 else [],
                **_figures(counts),
            )
        )
        pacer.spend(30 + len(sums.runs) // 8)
    figures = []
    for at_ms in sorted(steps):
        figures.append(StepFigures(at_ms=at_ms, **_figures(steps.pop(at_ms).total())))
        pacer.spend(50)
    return TaskNumbers(
        since_ms=since_ms,
        now_ms=now_ms,
        step_ms=step_ms,
        total=Figures(**_figures(total)),
        tasks=tasks,
        tasks_without_steps=sum(not each.steps for each in tasks),
        steps=figures,
    )


def _add_slice(
    names: defaultdict[str, _Sums],
    step: _Sums,
    at_ms: int,
    counted: list[tuple[str, TaskCounts]],
    pacer: _Pacer,
) -> None:
    """Add a slice to its interval and its task names. This runs for every name in every slice."""
    step_ran, step_waited = step.ran, step.waited
    for name, counts in counted:
        own, runs = names[name], sum(counts.states)
        own.runs.append(at_ms)
        own.runs.append(runs)
        if runs == counts.states[_SUCCESS]:
            own.succeeded += runs
            step.succeeded += runs
        else:
            own.add_exceptions(at_ms, counts)
            step.counts.states = add_states(step.counts.states, counts.states)
        own.counts.ran_us += counts.ran_us
        step.counts.ran_us += counts.ran_us
        ran, waited = own.ran, own.waited
        for bucket, count in counts.ran.items():
            ran[bucket] += count
            step_ran[bucket] += count
        for bucket, count in counts.waited.items():
            waited[bucket] += count
            step_waited[bucket] += count
        pacer.spend(1 + len(counts.ran) // 4)


def _figures(counts: TaskCounts) -> dict[str, Any]:
    def seconds(buckets: dict[int, int], share: float, per_second: int) -> float | None:
        found = quantile(buckets, share)
        return None if found is None else float(f"{found / per_second:.3g}")

    total_s = counts.ran_us / 1_000_000

    def ran_s(share: float) -> float | None:
        """Return a run time percentile that is consistent with the exact total."""
        found = seconds(counts.ran, share, 1_000_000)
        if found is None:
            return None
        return total_s if sum(counts.ran.values()) == 1 else min(found, total_s)

    return {
        "runs": sum(counts.states),
        "failed": counts.failed,
        "states": {name: n for name, n in zip(COUNT_NAMES, counts.states, strict=False) if n},
        "ran_median_s": ran_s(0.5),
        "ran_p95_s": ran_s(0.95),
        "ran_total_s": total_s,
        "waited_median_s": seconds(counts.waited, 0.5, 1000),
        "waited_p95_s": seconds(counts.waited, 0.95, 1000),
    }


def _last_failure(counts: TaskCounts) -> LastFailure | None:
    if not counts.failed_ms:
        return None
    return LastFailure(
        at_ms=counts.failed_ms, task_id=counts.failed_id, error=counts.error, message=counts.message
    )
