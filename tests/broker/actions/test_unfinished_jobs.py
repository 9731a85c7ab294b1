"""Tests for the rule by which a scheduled job has stopped finishing."""

import pytest

from broker.actions.tasks.schedule.failed_jobs import overdue_run
from broker.actions.tasks.schedule.views import EntryView, JobRun, RunState

STATES = {"u": RunState.UNFINISHED, "f": RunState.FINISHED, "c": RunState.CANCELED}
MINUTE_MS = 60_000
NOW_MS = 10**12


@pytest.mark.parametrize(
    ("period", "runs", "reported"),
    [  # the state and the age in minutes of each run
        (60, "u1 u61 u121 f181", None),
        (60, "u1 u61 u121 u181 f241", "u181"),
        (60, "c1 c61 c121 u181", "u181"),
        (60, "u1 c61 c121 c181", None),
        (60, "u1 f61 u121 u181 u241", None),
        (60, "u1 u2 u3 u4", None),  # started by an operator
        (1, "u0 u1 u2 u3 u4 u14 f44", None),  # slower than its period
        (1, "u0 u1 u2 u3 u4 u16 u31 f46", "u31"),
    ],
)
def test_run_is_overdue_after_three_periods_without_a_finished_one(period, runs, reported):
    entry = EntryView(
        scheduler="shop",
        name="job",
        task="job",
        schedule="",
        next_ms=NOW_MS + period * MINUTE_MS,
        is_overdue=False,
        count=9,
        last_ms=NOW_MS,
        last=None,
        fault="",
        runs=[JobRun(e, NOW_MS - int(e[1:]) * MINUTE_MS, STATES[e[0]]) for e in runs.split()],
    )
    run = overdue_run(entry, NOW_MS)
    assert (run and run.task_id) == reported
