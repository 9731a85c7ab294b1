"""Decides whether a scheduled job has stopped finishing, as when it retries endlessly."""

from __future__ import annotations

from itertools import takewhile
from typing import Final

from broker.actions.tasks.schedule.views import EntryView, JobRun, RunState
from broker.client.schedules import SAMPLE_US, SAMPLES_KEPT

PERIODS: Final = 3
"""Number of periods for which a run may stay unfinished."""
RECENT_MS: Final = SAMPLES_KEPT * SAMPLE_US // 1000
"""A job is only slow if a run that was sent within this time has finished."""


def overdue_run(entry: EntryView, now_ms: int) -> JobRun | None:
    """Return an entry's oldest unfinished run, if it warrants a health warning."""
    ends = RunState.FINISHED, RunState.UNKNOWN
    streak = list(takewhile(lambda run: run.state not in ends, entry.runs))
    if any(now_ms - run.sent_ms < RECENT_MS for run in entry.runs[len(streak) :]):
        return None
    # Later runs alone prove nothing, because an operator can start them at any time.
    period_ms = entry.next_ms - entry.last_ms if entry.next_ms and entry.last_ms else 0
    for run in reversed(streak[PERIODS:]):
        if run.state is RunState.UNFINISHED and now_ms - run.sent_ms >= PERIODS * period_ms:
            return run
    return None
