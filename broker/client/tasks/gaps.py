"""Determines whether the task history still covers the period of a search."""

import time
from typing import Final

from broker.wire.task_ends import FAILED
from broker.wire.tasks import THIN_ABOVE, HistoryGap, HistorySize, TaskFilter

SLACK_MS: Final = 60_000
"""Allowance for clock skew and latency, so that a search of the retention period has no gap."""


def complete_since(size: HistorySize) -> tuple[int, int]:
    """Return the times since which no run, and no failure, has been deleted."""
    if size.runs_since_ms is not None and size.failures_since_ms is not None:
        return size.runs_since_ms, size.failures_since_ms
    # A history from before 0.4.0 has no record of deletions, but a full one has had some.
    since_ms = (size.oldest_ms or 0) if size.bytes > THIN_ABOVE * size.bytes_max else 0
    return since_ms, since_ms


def find_gap(size: HistorySize, wanted: TaskFilter) -> HistoryGap | None:
    """Return the part of a search's period that the history lacks, or None.

    A filter without a start asks for the retention period.
    """
    expired_ms = int(time.time() * 1000) - size.keep_ms
    since_ms = wanted.since_ms or expired_ms
    # The cluster's clock may be ahead, so runs that are about to expire may already be gone.
    needed_ms = max(since_ms, expired_ms + min(SLACK_MS, size.keep_ms // 100))

    def missing_before(complete_ms: int) -> int | None:
        if since_ms < expired_ms - SLACK_MS or not size.keep_ms:
            return max(complete_ms, expired_ms)
        return complete_ms if complete_ms > needed_ms else None

    runs_ms, failures_ms = map(missing_before, complete_since(size))
    states = set(wanted.states)
    gap = HistoryGap(
        runs_before_ms=None if states and states <= set(FAILED) else runs_ms,
        failures_before_ms=None if states and states.isdisjoint(FAILED) else failures_ms,
    )
    return None if gap == HistoryGap() else gap
