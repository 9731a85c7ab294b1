"""The recent and usual behavior of each task name, for health checks and metrics.

A task counts as failing from the first 10-second slice in which at least 10% of its runs fail. It
is healthy again after 50 runs without a failure, or once few of its runs in the last few minutes
have failed. Its warning may clear earlier; see `Trend.has_recovered`.

Everything is derived from the 10-second slices using only integer arithmetic.
"""

from collections.abc import Iterable
from functools import reduce
from typing import Final, NamedTuple

import msgspec

from broker.wire.status import FAILING_SHARE, RECENT_MS
from broker.wire.task_counts import NO_RUNS, TaskCounts, add_states
from broker.wire.task_ends import EndState
from broker.wire.tasks import DAY_MS

MINUTE_MS: Final = 60_000
RECOVERY_RUNS: Final = 50
"""Number of consecutive successful runs after which a task is no longer failing."""
RECOVERY_EVIDENCE: Final = 5
"""Number of successful reruns, or of failures that were due but did not occur, that prove a fix."""


class Runs(NamedTuple):
    """Totals of a task's runs in a period.

    `ended` and `failed` exclude runs that ended in a retry and tasks that never ran.
    """

    at_ms: int = 0  #: start of the period
    ended: int = 0  #: runs that succeeded, raised an expected error or failed permanently
    failed: int = 0
    timed: int = 0  #: runs that have a duration
    ran_us: int = 0

    def plus(self, more: Runs) -> Runs:
        ended, failed = self.ended + more.ended, self.failed + more.failed
        ran_us = min(self.ran_us + more.ran_us, 1 << 62)
        return Runs(self.at_ms, ended, failed, self.timed + more.timed, ran_us)


class Trend(msgspec.Struct, frozen=True, array_like=True):
    """Cumulative statistics of one task name, which outlive the time slices they came from."""

    states: tuple[int, ...] = NO_RUNS
    ran_us: int = 0
    last_ms: int = 0  #: start of the most recent slice with a run
    minutes: tuple[Runs, ...] = ()  #: per-minute totals for the last few minutes that had runs
    #: the baseline: runs older than `minutes`, with their weight halved each day
    usual: Runs = Runs()
    failing: Runs | None = None  #: runs since the task started failing; None if it is healthy
    in_a_row: int = 0  #: failures since the last slice with a success
    well: int = 0  #: runs since the last slice with a failure
    failed_ms: int = 0  #: time of the last failure, which `error` and `message` describe
    error: str = ""
    message: str = ""

    def recent(self, now_ms: int) -> Runs:
        """Return the totals for the last few minutes."""
        return _sum(each for each in self.minutes if each.at_ms + MINUTE_MS > now_ms - RECENT_MS)

    def has_recovered(self, reruns: int) -> bool:
        """Return whether a failing task works again, given its reruns since the last failure.

        The higher the failure rate was, the fewer successes are needed: 5 at 100%, and 50 at 10%.
        """
        if self.failing is None:
            return False
        if reruns >= min(self.failing.failed, RECOVERY_EVIDENCE):
            return True
        # After a partial fix, the rate since the start would let a short lull pass for a recovery.
        runs = self.failing if self.failing.at_ms >= self.minutes[0].at_ms else _sum(self.minutes)
        return self.well * runs.failed >= RECOVERY_EVIDENCE * (runs.ended - self.well) > 0

    def plus(self, counts: TaskCounts, start_ms: int) -> Trend:
        """Return this trend updated with the runs of one more slice."""
        succeeded, failed = counts.states[EndState.SUCCESS] + counts.expected, counts.failed
        runs = Runs(start_ms, succeeded + failed, failed, sum(counts.ran.values()), counts.ran_us)
        minutes, usual = self._minutes_with(runs)
        well = 0 if failed else self.well + succeeded
        last: Trend | TaskCounts = counts if failed else self
        return Trend(
            states=tuple(add_states(self.states, counts.states)),
            ran_us=min(self.ran_us + counts.ran_us, 1 << 62),
            last_ms=start_ms,
            minutes=minutes,
            usual=usual,
            failing=None if well >= RECOVERY_RUNS else self._failing_with(runs, minutes),
            in_a_row=0 if succeeded else self.in_a_row + failed,
            well=well,
            failed_ms=last.failed_ms,
            error=last.error,
            message=last.message,
        )

    def _minutes_with(self, runs: Runs) -> tuple[tuple[Runs, ...], Runs]:
        minute = Runs(runs.at_ms - runs.at_ms % MINUTE_MS)
        minutes, usual = list(self.minutes), self.usual
        if minutes and minutes[-1].at_ms == minute.at_ms:
            minute = minutes.pop()
        if runs.at_ms // DAY_MS != self.last_ms // DAY_MS and usual.timed > 1:
            half = usual.timed // 2
            usual = Runs(timed=half, ran_us=usual.ran_us * half // usual.timed)
        while minutes and minutes[0].at_ms + MINUTE_MS <= runs.at_ms - RECENT_MS:
            usual = usual.plus(minutes.pop(0))
        return (*minutes, minute.plus(runs)), usual

    def _failing_with(self, runs: Runs, minutes: tuple[Runs, ...]) -> Runs | None:
        if runs.failed and runs.failed * FAILING_SHARE >= runs.ended:
            return runs if self.failing is None else self.failing.plus(runs)
        if self.failing is None:
            return None
        lately = _sum(minutes)
        return None if 2 * lately.failed * FAILING_SHARE < lately.ended else self.failing.plus(runs)


def _sum(parts: Iterable[Runs]) -> Runs:
    return reduce(Runs.plus, parts, Runs())
