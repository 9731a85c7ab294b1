"""Response types for periodic tasks and tasks with an ETA. Times are Unix milliseconds."""

from __future__ import annotations

import msgspec

from broker.actions.tasks.timeline.views import TaskLine


class SchedulerView(msgspec.Struct, frozen=True, kw_only=True):
    """The beat schedulers of one application."""

    name: str  #: the application's name, or the name set by `raftmq_beat`
    sentence: str
    active: str  #: host and process of the active scheduler; "" if there is none
    since_ms: int | None  #: when that scheduler became active
    standby: int  #: number of schedulers on standby
    overdue: int  #: number of overdue entries


class EntryView(msgspec.Struct, frozen=True, kw_only=True):
    """A periodic task in a beat schedule."""

    scheduler: str  #: name of the scheduler
    name: str
    task: str
    schedule: str  #: human-readable description
    next_ms: int | None  #: next due time; null if unknown
    is_overdue: bool  #: the due time has passed without a task being sent
    count: int  #: number of times that the entry has been due
    last_ms: int | None  #: most recent due time; null if it has never been due
    last: TaskLine | None  #: the task sent at that time; null if none was sent or its ID is unknown
    fault: str  #: the reason why no task was sent


class ScheduleView(msgspec.Struct, frozen=True, kw_only=True):
    """The upcoming periodic and scheduled tasks, in order of their due time."""

    now_ms: int
    schedulers: list[SchedulerView]
    entries: list[EntryView]
    scheduled: list[TaskLine]  #: up to `limit` queued tasks that are waiting for their ETA
    scheduled_count: int  #: total number of such tasks
    gaps: list[str]  #: notes on information that is missing from this response
