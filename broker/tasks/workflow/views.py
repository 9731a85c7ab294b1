"""Response types for the timeline of a task or group. Times are Unix milliseconds."""

from typing import Final

import msgspec

from broker.tasks.model.status import Status
from broker.wire.task_ends import REQUEUE_ERRORS, STATE_NAMES

RETRYING: Final = (Status.RETRYING, *map(Status, REQUEUE_ERRORS))
IN_PROGRESS: Final = (Status.RUNNING, Status.RESERVED, Status.QUEUED, Status.SCHEDULED)
IN_QUEUES: Final = (*IN_PROGRESS, Status.DEAD)
FINAL_STATES: Final = tuple(Status(name) for name in STATE_NAMES if name != Status.RETRYING)
UNSUCCESSFUL: Final = (Status.FAILED, Status.LOST, Status.REVOKED, Status.REJECTED, Status.EXPECTED)
"""Final states that fail a task's chord and stop its chain."""

UNLOCK: Final = "celery.chord_unlock"
GROUP: Final = "celery.group"

TASK_STEP: Final = "task"
GROUP_STEP: Final = "group"
HEADER_STEP: Final = "chord_header"
BODY_STEP: Final = "chord_body"


class TaskLine(msgspec.Struct, frozen=True, kw_only=True):
    """One run or message of a task.

    A field is null or "" if its value is unknown or the event has not happened yet.
    """

    task_id: str
    task: str = ""  #: task name
    state: Status
    """For a finished run: success, failure, retry, crashed, rejected, revoked, lost, ignored or
    merged. For a message: scheduled, waiting, held (reserved by a worker), running or dead.
    Otherwise: not_sent or unknown.
    """
    arguments: str = ""
    queue: str = ""
    message_id: int | None = None  #: ID of the message in `queue`
    worker: str = ""
    sent_ms: int | None = None
    due_ms: int | None = None  #: the task's ETA; null while a unique task awaits its previous run
    begun_ms: int | None = None  #: start time; for a held task, when its worker received it
    ended_ms: int | None = None
    retries: int = 0  #: number of retries before this run
    parent_id: str = ""
    root_id: str = ""
    group_id: str = ""
    group_index: int | None = None
    error: str = ""  #: exception class name
    message: str = ""  #: exception message, or the reason why the task did not run
    traceback: str = ""
    note: str = ""  #: human-readable explanation


class StoryEvent(msgspec.Struct, frozen=True):
    """An event in a task's timeline."""

    at_ms: int | None  #: null for the current state
    state: Status  #: the task's state after the event
    text: str


class TaskList(msgspec.Struct, frozen=True, kw_only=True):
    """Tasks in their current state, with those that need attention first."""

    tasks: list[TaskLine] = []  #: at most `limit` tasks
    states: dict[Status, int] = {}  #: number of tasks in each state, including unlisted ones


class GroupStory(msgspec.Struct, frozen=True, kw_only=True):
    """The progress of a group or chord header."""

    group_id: str
    sentence: str  #: summary of its progress and of what it is waiting for
    size: int  #: number of parts
    is_size_exact: bool  #: false if there may be more parts
    ended: int
    unseen: int  #: number of parts that were not found
    counted: int | None  #: parts that RaftMQ's result backend has counted toward the chord
    body: TaskLine | None  #: the chord's body
    parts: TaskList


class Step(msgspec.Struct, frozen=True):
    """A later step of a workflow."""

    kind: str  #: task, group, chord_header or chord_body
    tasks: list[TaskLine]  #: at most `limit`; a task has no arguments until it is sent
    size: int  #: number of tasks, including those of nested workflows; 0 if unknown


class Remainder(msgspec.Struct, frozen=True, kw_only=True):
    """The steps of a workflow that follow an unfinished or unsuccessful task."""

    steps: list[Step]  #: at most `limit`, in execution order
    step_count: int
    is_complete: bool  #: false if there may be more steps
    is_stopped: bool  #: the task did not succeed, so the steps are not sent without a retry
    retry_continues: bool | None
    """Whether a successful retry leads to all of the steps. Null if that is unknown, or if the
    task is unfinished or was already retried.
    """
    retried_as: str  #: ID of the task that was sent to retry this one, or ""
    sentence: str  #: explains `retry_continues`


class Story(msgspec.Struct, frozen=True, kw_only=True):
    """The timeline of a task or group, including what it is waiting for."""

    id: str
    sentence: str
    now_ms: int
    task: TaskLine | None = None  #: current state; null if the ID identifies a group
    runs: list[TaskLine] = []  #: runs and messages, oldest first
    events: list[StoryEvent] = []  #: the runs as human-readable events
    parents: list[TaskLine] = []  #: ancestors, starting with the root
    before: list[TaskLine] = []  #: for an unsent task, the tasks that must finish first
    after: list[TaskLine] = []  #: tasks that will be sent when this one succeeds
    children: TaskList = TaskList()  #: tasks that this one has sent
    header: GroupStory | None = None  #: for a chord body, the chord's header
    group: GroupStory | None = None  #: the group with this ID, or the group that contains the task
    gaps: list[str] = []  #: notes on information that is missing from this response
    remainder: Remainder | None = None  #: like `after`, but complete, and also for a failed task
