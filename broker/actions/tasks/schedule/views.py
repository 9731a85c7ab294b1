"""Response types for periodic tasks and tasks with an ETA. Times are Unix milliseconds."""

from enum import StrEnum

import msgspec

from broker.tasks.workflow.views import TaskLine
from broker.tasks.workflow_list.views import FailedStep


class SchedulerView(msgspec.Struct, frozen=True, kw_only=True):
    """The beat schedulers of one application."""

    name: str  #: the application's name, or the name set by `raftmq_beat`
    sentence: str
    active: str  #: host and process of the active scheduler; "" if there is none
    since_ms: int | None  #: when that scheduler became active
    standby: int  #: number of schedulers on standby
    overdue: int  #: number of overdue entries among those listed
    can_be_forgotten: bool = False  #: no scheduler is active, and there is something to forget
    other: str = ""  #: class of the last scheduler, unless that is RaftMQ's
    is_absent: bool = False  #: no scheduler of any kind has run in the last 5 minutes


class RunState(StrEnum):
    """The outcome of an entry's task together with all of its descendants."""

    FINISHED = "finished"  #: none is queued, and none has a failure that still needs a retry
    UNFINISHED = "unfinished"
    FAILED = "failed"
    NOT_SENT = "not_sent"
    CANCELED = "canceled"  #: stopped on purpose, or merged into another run
    UNKNOWN = "unknown"  #: the history does not cover the run, or the search timed out


class JobRun(msgspec.Struct, frozen=True):
    """A run of a schedule entry, including its workflow."""

    task_id: str  #: "" if no task was sent
    sent_ms: int
    state: RunState
    failure: FailedStep | None = None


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
    paused: bool = False
    is_in_code: bool = True  #: defined in `beat_schedule`, so it cannot be changed or deleted
    error: str = ""  #: the reason why the stored entry cannot be read
    runs: list[JobRun] = []  #: the last five runs and some earlier ones, newest first


class ScheduleView(msgspec.Struct, frozen=True, kw_only=True):
    """The upcoming periodic and scheduled tasks, in order of their due time."""

    now_ms: int
    schedulers: list[SchedulerView]
    entries: list[EntryView]
    scheduled: list[TaskLine]  #: up to `limit` queued tasks that are waiting for their ETA
    scheduled_count: int  #: total number of such tasks
    gaps: list[str]  #: notes on information that is missing from this response
    entries_count: int = 0  #: total number of entries that match the prefix


class Definition(msgspec.Struct, frozen=True, kw_only=True):
    """A stored entry, in the form that setting an entry accepts.

    The arguments are JSON text, so that JavaScript clients preserve large integers and floats.
    """

    task: str
    cron: str
    every: float | str  #: seconds; "" if the entry has no interval
    at: str
    args: str
    kwargs: str
    options: str
    timezone: str
    spread: float
    overlap: str


class EntryDetails(msgspec.Struct, frozen=True):
    """A schedule entry with its definition."""

    entry: EntryView
    definition: Definition | None  #: null if the entry is in `beat_schedule` or is unreadable
    warnings: list[str]


class ChangeView(msgspec.Struct, frozen=True):
    """The outcome of an action on a schedule entry."""

    app: str
    name: str
    done: int  #: 0 if the entry was already in the requested state, otherwise 1
    task_id: str = ""  #: the ID that the task of a requested run will have
    warnings: list[str] = []  #: reasons why the entry's task will not be sent


class SetView(ChangeView, frozen=True):
    """The outcome of setting a schedule entry, with the interpretation of its schedule."""

    schedule: str = ""  #: human-readable description
    next_runs_ms: list[int] = []  #: up to three; empty if the entry is paused or finished


class OverdueView(msgspec.Struct, frozen=True):
    """An application whose entries are overdue, or whose scheduler has stopped."""

    app: str
    is_active: bool  #: whether it has an active scheduler
    text: str
    advice: str
