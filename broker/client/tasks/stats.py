"""Combines the task counters from all shards into statistics by task name and time interval."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any, Final

import msgspec

from broker.wire.task_counts import TaskCounts, quantile, unpack_page
from broker.wire.task_ends import STATE_NAMES, EndState
from broker.wire.tasks import matches_task_name

TASK_STEPS_MAX: Final = 200_000
"""Maximum number of per-interval data points for all task names combined.

The task names with the most runs get their data points first.
"""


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


def aggregate_stats(
    pages: Iterable[bytes], *, since_ms: int, until_ms: int, now_ms: int, step_ms: int, task: str
) -> TaskNumbers:
    """Combine the task counters that the shards returned into statistics.

    `task` filters by task name, as in `TaskFilter`.
    """
    names: dict[str, TaskCounts] = {}
    steps: dict[int, TaskCounts] = {}
    lines: dict[str, dict[int, tuple[int, int, int, int]]] = {}
    for start_ms, counted in (each for page in pages for each in unpack_page(page)):
        if start_ms < since_ms or 0 < until_ms <= start_ms:
            continue
        at_ms = start_ms - start_ms % step_ms
        for name, counts in counted.items():
            if task and not matches_task_name(name, task):
                continue
            _add(names, name, counts)
            _add(steps, at_ms, counts)
            line = lines.setdefault(name, {})
            runs, failed, retried, succeeded = line.get(at_ms, (0, 0, 0, 0))
            line[at_ms] = (
                runs + sum(counts.states),
                failed + counts.failed,
                retried + counts.states[EndState.RETRY],
                succeeded + counts.states[EndState.SUCCESS],
            )
    total = TaskCounts()
    for counts in names.values():
        total.add(counts)
    tasks, budget = [], TASK_STEPS_MAX
    for name, counts in sorted(names.items(), key=lambda each: (-sum(each[1].states), each[0])):
        budget -= len(lines[name])
        points = sorted(lines[name].items()) if budget >= 0 else []
        tasks.append(
            TaskFigures(
                task=name,
                last_failure=_last_failure(counts),
                steps=[(at_ms, runs, failed) for at_ms, (runs, failed, _, _) in points],
                other_steps=[
                    (at_ms, retried, runs - failed - retried - succeeded)
                    for at_ms, (runs, failed, retried, succeeded) in points
                    if runs > failed + succeeded
                ],
                **_figures(counts),
            )
        )
    return TaskNumbers(
        since_ms=since_ms,
        now_ms=now_ms,
        step_ms=step_ms,
        total=Figures(**_figures(total)),
        tasks=tasks,
        tasks_without_steps=sum(not each.steps for each in tasks),
        steps=[StepFigures(at_ms=at_ms, **_figures(steps[at_ms])) for at_ms in sorted(steps)],
    )


def _add(sums: dict[Any, TaskCounts], key: object, counts: TaskCounts) -> None:
    known = sums.get(key)
    if known is None:
        known = sums[key] = TaskCounts()
    known.add(counts)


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
        "states": {name: n for name, n in zip(STATE_NAMES, counts.states, strict=False) if n},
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
