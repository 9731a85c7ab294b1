"""Finds the schedule entries whose runs fail or do not finish, for the health checks."""

import time
from itertools import takewhile
from typing import Final, NamedTuple

from broker.actions.tasks.schedule.outcomes import OutcomeReader, reported_failure
from broker.actions.tasks.schedule.reader import ScheduleReader
from broker.actions.tasks.schedule.views import EntryView, JobRun, RunState
from broker.client import Client
from broker.client.schedules import SAMPLE_US, SAMPLES_KEPT
from broker.client.session.checks import chunked
from broker.health.rules import ScheduleWarning
from broker.health.schedules import FAILED, FAILED_ADVICE, unchecked_warning, vhost_text
from broker.tasks.model.labels import label_of
from broker.tasks.model.status import Status
from broker.text.formatting import age_text, excerpt
from broker.wire.tasks import ROOTS_MAX

TIME_BUDGET_S: Final = 8.0
FAILED_MAX: Final = 1000
"""Maximum number of failed entries that are reported for a virtual host."""
PERIODS: Final = 3
"""Number of periods for which a run may stay unfinished."""
RECENT_MS: Final = SAMPLES_KEPT * SAMPLE_US // 1000
"""A job is only slow if a run that was sent within this time has finished."""


class FailedJobs(NamedTuple):
    """The warnings about one virtual host's scheduled jobs."""

    warnings: list[ScheduleWarning]
    is_cut_short: bool  #: a limit ended the check, so a missing warning may still apply


def find_failed_jobs(client: Client, budget_s: float = TIME_BUDGET_S) -> FailedJobs:
    """Return a warning for each failing entry, and one if not every entry could be checked."""
    vhost, deadline = client.address.vhost, time.monotonic() + budget_s
    outcomes = OutcomeReader(client, deadline)
    found: list[ScheduleWarning] = []
    gaps: list[str] = []
    limit = ""
    active = (each for each in ScheduleReader(client).all_entries(gaps) if not each.paused)
    for batch in chunked(active, ROOTS_MAX):
        if not outcomes.has_history:
            gaps.append("the task history is disabled")
        checked = outcomes.with_outcomes(batch, every_run=False)
        found += filter(None, (_warning(vhost, each) for each in checked))
        if len(found) > FAILED_MAX:
            limit = f"more than {FAILED_MAX:,} have failed"
        elif outcomes.has_timed_out:
            limit = f"the check took more than {budget_s:g} s"
        if limit:
            gaps.insert(0, limit)
            break
    found = sorted(found[:FAILED_MAX], key=lambda each: (each.app, each.entry))
    return FailedJobs(found + [unchecked_warning(vhost, why) for why in gaps[:1]], bool(limit))


def _warning(vhost: str, entry: EntryView) -> ScheduleWarning | None:
    """The text has no error messages, because they may contain personal data."""
    step_id = ""
    if entry.error:
        what = "cannot be read, so it does not run"
    elif (run := reported_failure(entry)) is None:
        if (run := overdue_run(entry, int(time.time() * 1000))) is None:
            return None
        what = f"is not finishing: a run that was sent {_ago(run.sent_ms)} is still unfinished"
        step_id = run.task_id
    elif (step := run.failure) is None:
        what = f"could not be sent {_ago(run.sent_ms)}"
    else:
        why = step.message.split()[0].rstrip(",") if step.state == Status.REVOKED else step.error
        what = f"failed {_ago(step.ended_ms)} in {excerpt(step.task, 120)}"
        what, step_id = f"{what}: {excerpt(why or label_of(step.state))}", step.task_id
    job = f"'{excerpt(entry.name, 120)}' of {excerpt(entry.scheduler)}{vhost_text(vhost)}"
    return ScheduleWarning(
        check=FAILED,
        vhost=vhost,
        text=f"The scheduled job {job} {what}.",
        advice=FAILED_ADVICE,
        app=entry.scheduler,
        entry=entry.name,
        task=entry.task,
        step_id=step_id,
    )


def _ago(at_ms: int) -> str:
    return f"{age_text(max(0, time.time() - at_ms / 1000))} ago"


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
