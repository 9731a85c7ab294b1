"""The health checks for periodic tasks. A client gathers their input for each virtual host."""

from typing import Final
from urllib.parse import quote, urlencode

from broker.health.rules import WARNING, CheckInput, CheckResults, ScheduleWarning, Scope, rule
from broker.text.formatting import excerpt
from broker.wire.status import NodeStatus
from broker.wire.task_ends import NAME_MAX
from broker.wire.webhooks import WarningKey

OVERDUE_S: Final = 60.0
"""Delay after its due time at which an entry causes a warning."""
VHOSTS_MAX: Final = 100
"""Maximum number of virtual hosts, in order of name, whose schedules are checked."""
SHOWN_MAX: Final = 20
"""Maximum number of failed jobs that `raftmq doctor` lists. The last one counts the others."""

OVERDUE: Final = "overdue_schedules"
FAILED: Final = "failed_schedules"
UNCHECKED: Final = "unchecked_schedules"

ADVICE: Final = (
    "Run `raftmq schedule list`, then start the scheduler or check its log. If it was retired, run "
    "`raftmq schedule forget APP`."
)
FAILED_ADVICE: Final = (
    "Find the error and the task ID with `raftmq schedule list`, fix the error, and run "
    "`raftmq task retry --workflow ID`. If there is nothing to retry, use `raftmq schedule run`. "
    "If the job is not finishing, `raftmq task show ID` shows what it waits for."
)
UNCHECKED_ADVICE: Final = "Their failures are not reported, so check `raftmq schedule list`."


def vhost_text(vhost: str) -> str:
    return "" if vhost == "/" else f" in virtual host '{excerpt(vhost)}'"


def overdue_text(application: str, is_active: bool, vhost: str = "/") -> str:
    """Return the warning for an application with overdue entries."""
    why = "although its scheduler is active" if is_active else "and no scheduler is active"
    late = f"more than a minute overdue{vhost_text(vhost)}"
    return f"Periodic tasks of {excerpt(application)} are {late}, {why}."


def absent_text(application: str, scheduler: str, process: str, vhost: str = "/") -> str:
    """Return the warning for an application whose schedulers have all stopped."""
    return (
        f"No scheduler has run for {excerpt(application)}{vhost_text(vhost)} in the last "
        f"5 minutes, so its periodic tasks are not sent. The last one was {excerpt(scheduler)} on "
        f"{excerpt(process)}."
    )


def unchecked_warning(vhost: str, why: str) -> ScheduleWarning:
    """Return the warning that a check of a virtual host's jobs was incomplete."""
    text = f"Not all scheduled jobs{vhost_text(vhost)} were checked: {why}."
    return ScheduleWarning(check=UNCHECKED, vhost=vhost, text=text, advice=UNCHECKED_ADVICE)


def checked_vhosts(status: NodeStatus) -> tuple[list[str], list[ScheduleWarning]]:
    """Return the virtual hosts whose schedules are checked, and a warning if there are more."""
    names = sorted({"/", *(queue.vhost for queue in status.queues)})
    why = f"only the first {VHOSTS_MAX} of {len(names):,} virtual hosts are covered"
    return names[:VHOSTS_MAX], [unchecked_warning("/", why)] if names[VHOSTS_MAX:] else []


def subject_of(warning: ScheduleWarning) -> str:
    """Return the webhook's subject of a warning, which is `application/entry` for a failed job."""
    if not warning.entry:
        return warning.app
    return f"{warning.app[:NAME_MAX].replace('/', '%2F')}/{warning.entry[:NAME_MAX]}"


def dashboard_page(key: WarningKey) -> str:
    """Return the URL fragment of the dashboard page that shows a warning about a schedule."""
    entry = {"prefix": key.subject.partition("/")[2]} if key.check == FAILED else {}
    return f"#/schedule?{urlencode({'vhost': key.vhost, **entry}, quote_via=quote)}"


def _results(seen: CheckInput, check: str) -> CheckResults:
    own = (each for each in seen.measured.schedules if each.check == check)
    found = [each for each in own if seen.includes(each.vhost, each.entry)]
    for number, each in enumerate(found[:SHOWN_MAX], 1):
        more = f" {len(found) - number:,} more are not shown." * (number == SHOWN_MAX < len(found))
        path = f"/tasks/{quote(each.step_id, safe='')}/story" if each.step_id else "/schedule"
        about = {"vhost": each.vhost}
        link = path if each.vhost == "/" else f"{path}?{urlencode(about)}"
        yield WARNING, each.text + more, link, about | ({"entry": each.entry} if each.entry else {})


@rule(
    "operations/runbook.md#periodic-tasks-are-overdue",
    ADVICE,
    scope=Scope.SCHEDULE,
)
def _check_overdue_schedules(seen: CheckInput) -> CheckResults:
    yield from _results(seen, OVERDUE)
    if seen.includes(seen.measured.vhost, ""):
        for text in seen.measured.overdue_schedules:
            yield WARNING, text, "/schedule", {"vhost": seen.measured.vhost}


@rule("operations/runbook.md#a-scheduled-job-failed", FAILED_ADVICE, scope=Scope.SCHEDULE)
def _check_failed_schedules(seen: CheckInput) -> CheckResults:
    return _results(seen, FAILED)


@rule(
    "operations/runbook.md#a-scheduled-job-failed",
    UNCHECKED_ADVICE,
    lasts="15m",
    scope=Scope.SCHEDULE,
)
def _check_unchecked_schedules(seen: CheckInput) -> CheckResults:
    return _results(seen, UNCHECKED)
