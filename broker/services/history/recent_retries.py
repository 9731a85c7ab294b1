"""Counts of each task's retries and crashes in the last few minutes, for health checks.

The counts are not checkpointed and no command depends on them, so replicas need not agree. A
restarted node rebuilds them within a few minutes.
"""

from typing import Final, NamedTuple

from broker.services.history.statistics import SHARD_NAMES_MAX
from broker.wire.status import RECENT_MS
from broker.wire.task_ends import CRASHED, TaskEnd, has_lost_process, outcome_of

MINUTE_MS: Final = 60_000


class Retries(NamedTuple):
    retried: int = 0  #: number of retries that were not caused by a crash
    crashed: int = 0


class RecentRetries:
    def __init__(self) -> None:
        self._minutes: dict[int, dict[tuple[str, str], Retries]] = {}

    def count(self, vhost: str, end: TaskEnd, now_ms: int) -> None:
        """Count a run that ended in a retry or a crash."""
        minute = now_ms // MINUTE_MS
        if minute not in self._minutes:
            self._minutes = {**self._recent(now_ms), minute: {}}
        counts, key = self._minutes[minute], (vhost, end.task)
        is_crash = outcome_of(end) == CRASHED or has_lost_process(end)
        if key in counts or len(counts) < SHARD_NAMES_MAX:
            retried, crashed = counts.get(key, Retries())
            counts[key] = Retries(retried + (not is_crash), crashed + is_crash)

    def totals(self, now_ms: int) -> dict[tuple[str, str], Retries]:
        """Return the counts by virtual host and task name."""
        totals: dict[tuple[str, str], Retries] = {}
        for counts in self._recent(now_ms).values():
            for key, more in counts.items():
                retried, crashed = totals.get(key, Retries())
                totals[key] = Retries(retried + more.retried, crashed + more.crashed)
        return totals

    def _recent(self, now_ms: int) -> dict[int, dict[tuple[str, str], Retries]]:
        first = (now_ms - RECENT_MS) // MINUTE_MS
        return {minute: counts for minute, counts in self._minutes.items() if minute >= first}
