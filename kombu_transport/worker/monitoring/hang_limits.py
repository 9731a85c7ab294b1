"""Derives from a task's statistics how long a run may take before it is reported as hung."""

import time
from typing import Any, Final, NamedTuple

from broker.client.tasks.calls import Tasks
from broker.tasks.model.progress import Checkpoint
from broker.wire.task_counts import TaskCounts, quantile, unpack_page
from broker.wire.task_ends import EndState, sanitize_name
from broker.wire.tasks import COARSE_MS, DAY_MS

FACTOR: Final = 20
"""A run is hung once it has taken this many times the task's usual p95."""
RUNS_ENOUGH: Final = 20
FLOORS_S: Final = ((RUNS_ENOUGH, 0.0), (5, 600.0), (0, 6 * 3600.0))
"""The lowest limit for a task with at least so many successful runs.

A few runs predict little, and a task that has only failed has never done its real work.
"""
KEPT: Final = 30
KEPT_IF_NORMAL: Final = 360
"""Times for which a usual run time is cached, as multiples of `hung_task_after`."""
_COMPLETED: Final = (EndState.SUCCESS, EndState.FAILURE, EndState.RETRY, EndState.IGNORED)


class Usual(NamedTuple):
    """A task's usual run time."""

    succeeded: int = 0
    p95_s: float | None = None

    def limit_s(self, least_s: float) -> float:
        """Return the run time from which the task counts as hung, which is at least `least_s`."""
        floor_s = next(floor_s for runs, floor_s in FLOORS_S if self.succeeded >= runs)
        return max(least_s, floor_s, FACTOR * (self.p95_s or 0.0))

    def kept_s(self, ran_s: float, least_s: float) -> float:
        """Return how long this value may be used to judge a run that has lasted `ran_s`.

        A read transfers the statistics of all tasks, which can be megabytes for every worker. It is
        therefore repeated early only for a warning, or while the task has too few runs.
        """
        is_normal = self.succeeded >= RUNS_ENOUGH and ran_s < self.limit_s(least_s)
        return (KEPT_IF_NORMAL if is_normal else KEPT) * least_s


def time_limit_of(request: Any, pool: Any) -> float:
    """Return the longer of a run's hard and soft time limits in seconds, or 0 if it has none."""
    (hard, soft), task = request.time_limits, request.task
    hard = hard or task.time_limit or pool.options.get("timeout")
    soft = soft or task.soft_time_limit or pool.options.get("soft_timeout")
    return max(float(hard or 0), float(soft or 0))


def checkpoint_due_s(last: Checkpoint, least_s: float) -> float:
    """Return the Unix time from which a run counts as hung if it stores no further checkpoint."""
    return last.at_ms / 1000 + max(least_s, FACTOR * last.longest_ms / 1000)


def usual_of(counts: TaskCounts) -> Usual:
    """Return the usual run time of the runs that ended by themselves.

    The histogram does not distinguish outcomes, so terminated runs are taken to be the longest.
    Otherwise, terminating a few hung runs would hide the next ones.
    """
    timed = sum(counts.ran.values())
    completed = sum(counts.states[state] for state in _COMPLETED) + counts.expected + counts.holds
    completed = min(timed, completed)
    p95_us = quantile(counts.ran, 0.95 * completed / timed) if completed else None
    return Usual(counts.states[EndState.SUCCESS], None if p95_us is None else p95_us / 1e6)


def read_usual(tasks: Tasks, name: str) -> Usual:
    """Read a task's run times for the last day or, if it had too few runs, the last week."""
    name = sanitize_name(name)
    for days in (1, 7):
        since_ms, counts = int(time.time() * 1000) - days * DAY_MS, TaskCounts()
        pages = (page for found in tasks._read_merged(COARSE_MS, since_ms) for page in found.pages)
        for start_ms, by_name in (each for page in pages for each in unpack_page(page)):
            if start_ms >= since_ms and name in by_name:
                counts.add(by_name[name])
        if counts.states[EndState.SUCCESS] >= RUNS_ENOUGH:
            break
    return usual_of(counts)
