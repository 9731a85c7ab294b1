"""The action that lists periodic tasks and tasks with an ETA."""

from __future__ import annotations

from collections.abc import Iterable
from typing import TYPE_CHECKING, Annotated, Final

from msgspec import Meta

from broker.actions.action import ReadAction
from broker.actions.fields import InCommand
from broker.actions.tasks.schedule.views import ScheduleView
from broker.errors import ConfigError
from broker.wire.access import Role
from broker.wire.queues import LIMIT_MAX

if TYPE_CHECKING:
    from broker.client import Client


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

    def __post_init__(self) -> None:
        if not 1 <= self.limit <= LIMIT_MAX:
            raise ConfigError(f"limit is {self.limit}; it must be between 1 and {LIMIT_MAX:,}")

    def act(self, client: Client) -> ScheduleView:
        from broker.actions.tasks.schedule.reader import ScheduleReader

        return ScheduleReader(client).view(self.limit)

    def text(self, answer: ScheduleView) -> str:
        from broker.actions.tasks.schedule.as_text import schedule_text

        return schedule_text(answer)

    def rows(self, answer: ScheduleView) -> Iterable[object]:
        return answer.entries


ACTIONS: Final = (ListSchedule,)
