"""Actions that list periodic tasks, tasks with an ETA, and warnings about schedules."""

from collections.abc import Iterable
from typing import Annotated, Final

from msgspec import Meta

from broker.actions.action import ReadAction
from broker.actions.fields import InCommand
from broker.actions.tasks.schedule.views import OverdueView, ScheduleView
from broker.health.rules import ScheduleWarning
from broker.health.schedules import OVERDUE
from broker.text.formatting import printable
from broker.wire.access import Role
from broker.wire.queues import LIMIT_MAX
lazy from broker.actions.tasks.schedule.as_text import schedule_text
lazy from broker.actions.tasks.schedule.failed_jobs import find_failed_jobs
lazy from broker.actions.tasks.schedule.overdue import overdue_applications
lazy from broker.actions.tasks.schedule.reader import ScheduleReader
lazy from broker.client import Client

LISTED_MAX: Final = 2000
COVERAGE: Final = "Only the jobs of `celery beat -S raftmq` are checked."


class ListSchedule(ReadAction):
    """List periodic tasks with their last and next runs, and tasks with an ETA.

    Periodic tasks are shown for `celery beat -S raftmq`. The output starts with the scheduler that
    is currently active.
    """

    command = "schedule list"
    path = "/schedule"
    role = Role.APP
    operation_name = "getSchedule"
    asks_for_vhost = True

    limit: Annotated[
        int,
        Meta(ge=1, le=LIMIT_MAX, description="Maximum number of ETA tasks to list."),
        InCommand(metavar="N"),
    ] = 20
    prefix: Annotated[str, Meta(description="Only entries whose names start with this.")] = ""
    entries: Annotated[
        int,
        Meta(ge=1, le=LISTED_MAX, description="Maximum number of entries; the first by name."),
        InCommand(metavar="N"),
    ] = LISTED_MAX

    def act(self, client: Client) -> ScheduleView:
        return ScheduleReader(client).view(self.limit, self.prefix, self.entries)

    def text(self, answer: ScheduleView) -> str:
        return schedule_text(answer)

    def rows(self, answer: ScheduleView) -> Iterable[object]:
        return answer.entries


class ListOverdue(ReadAction):
    """List the applications with schedule entries that are more than a minute overdue.

    An application whose scheduler, of any kind, has been down for 5 minutes is listed too.
    `raftmq doctor` and the dashboard report the same applications.
    """

    command = "schedule overdue"
    path = "/schedule/overdue"
    operation_name = "listOverdueSchedules"
    asks_for_vhost = True
    is_summary = True
    shared_s = 10.0

    def act(self, client: Client) -> list[OverdueView]:
        return overdue_applications(client)

    def text(self, answer: list[OverdueView]) -> str:
        lines = "\n".join(printable(each.text) for each in answer)
        return lines or f"No entry is overdue. {COVERAGE}"


class ListScheduleWarnings(ReadAction):
    """List the overdue applications and the scheduled jobs that have failed.

    A job includes every task that its task has sent. `raftmq doctor`, the dashboard and the webhook
    report the same warnings, unless they are muted.
    """

    command = "schedule warnings"
    path = "/schedule/warnings"
    operation_name = "listScheduleWarnings"
    asks_for_vhost = True
    is_summary = True
    shared_s = 10.0

    def act(self, client: Client) -> list[ScheduleWarning]:
        overdue = overdue_warnings(client.address.vhost, ListOverdue().act(client))
        return overdue + find_failed_jobs(client).warnings

    def text(self, answer: list[ScheduleWarning]) -> str:
        lines = "\n".join(printable(each.text) for each in answer)
        return lines or f"No scheduled job is overdue or has failed. {COVERAGE}"


def overdue_warnings(vhost: str, overdue: Iterable[OverdueView]) -> list[ScheduleWarning]:
    return [
        ScheduleWarning(check=OVERDUE, vhost=vhost, text=e.text, advice=e.advice, app=e.app)
        for e in overdue
    ]


ACTIONS: Final = (ListSchedule, ListOverdue, ListScheduleWarnings)
