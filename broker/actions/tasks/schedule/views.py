"""Periodic tasks and tasks with an ETA, as programs and people get them. Times are Unix ms."""

from __future__ import annotations

import msgspec

from broker.actions.tasks.timeline.views import TaskLine


class SchedulerView(msgspec.Struct, frozen=True, kw_only=True):
    """The schedulers of one application."""

    name: str  #: of the application, or as `raftmq_beat` says
    sentence: str
    active: str  #: the host and process of the active one; "": none is
    since_ms: int | None  #: since when that is active
    standby: int  #: how many others wait
    overdue: int  #: entries


class EntryView(msgspec.Struct, frozen=True, kw_only=True):
    """An entry of a schedule."""

    scheduler: str  #: its name
    name: str
    task: str
    schedule: str  #: in words
    next_ms: int | None  #: null: not known
    is_overdue: bool  #: that time is over, and no task was sent
    count: int  #: due times so far
    last_ms: int | None  #: the last due time; null: it had none
    last: TaskLine | None  #: the task for that time; null: none was sent, or its id is not known
    fault: str  #: why none was sent


class ScheduleView(msgspec.Struct, frozen=True, kw_only=True):
    """What is going to run, the next first."""

    now_ms: int
    schedulers: list[SchedulerView]
    entries: list[EntryView]
    scheduled: list[TaskLine]  #: tasks that wait in the queues for their ETA; at most `limit`
    scheduled_count: int  #: all of them
    gaps: list[str]  #: what could not be seen
