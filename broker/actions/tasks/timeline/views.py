"""The story of a task or a group, as programs and people get it. Times are Unix time in ms."""

from __future__ import annotations

from typing import Final

import msgspec

from broker.wire.task_ends import CRASHED, STATE_NAMES

RUNNING: Final = "running"
HELD: Final = "held"
WAITING: Final = "waiting"
SCHEDULED: Final = "scheduled"
DEAD: Final = "dead"
UNKNOWN: Final = "unknown"
"""These and the outcomes of runs are the values of `Status`."""
NOT_SENT: Final = "not_sent"

RUNS_AGAIN: Final = ("retry", CRASHED)
UNDER_WAY: Final = (RUNNING, HELD, WAITING, SCHEDULED)
IN_QUEUES: Final = (*UNDER_WAY, DEAD)
ENDED: Final = tuple(name for name in STATE_NAMES if name != "retry")
BROKEN: Final = ("failure", "lost", "revoked", "rejected")
"""A task that ends so fails its chord, and ends its chain."""
IGNORED: Final = "ignored"
"""Celery does not count such a task as a part of its chord."""


class TaskLine(msgspec.Struct, frozen=True, kw_only=True):
    """One run of a task, or its message. Null and "": it has not happened, or nobody knows."""

    task_id: str
    task: str = ""  #: its name
    state: str
    """As in the history: success, failure, retry, crashed, rejected, revoked, lost, ignored,
    merged. With a message: scheduled, waiting, held (by a worker), running, dead. Otherwise:
    not_sent, unknown."""
    arguments: str = ""
    queue: str = ""
    message_id: int | None = None  #: of its message in that queue
    worker: str = ""
    sent_ms: int | None = None
    due_ms: int | None = None  #: its ETA
    begun_ms: int | None = None  #: of a held task: when its worker got it
    ended_ms: int | None = None
    retries: int = 0  #: before this run
    parent_id: str = ""
    root_id: str = ""
    group_id: str = ""
    group_index: int | None = None
    error: str = ""  #: the name of the exception's class
    message: str = ""  #: of the error, or why it ended without running
    traceback: str = ""
    note: str = ""  #: for people


class StoryEvent(msgspec.Struct, frozen=True):
    """Something that has happened to a task."""

    at_ms: int | None  #: null: it is so now
    state: str  #: that the task has from then on
    text: str


class TaskList(msgspec.Struct, frozen=True, kw_only=True):
    """Some tasks, each as it is now. Those that need attention come first."""

    tasks: list[TaskLine] = []  #: at most `limit`
    states: dict[str, int] = {}  #: how many were found in each state, also beyond the limit


class GroupStory(msgspec.Struct, frozen=True, kw_only=True):
    """A group, or the header of a chord."""

    group_id: str
    sentence: str  #: how far it is, and what it waits for
    size: int  #: its parts
    is_size_exact: bool  #: false: there may be more
    ended: int
    unseen: int  #: parts of which nothing was found
    counted: int | None  #: parts that the result backend of RaftMQ has counted for its chord
    body: TaskLine | None  #: of its chord
    parts: TaskList


class Story(msgspec.Struct, frozen=True, kw_only=True):
    """What has happened to a task or a group, and what it waits for."""

    id: str
    sentence: str
    now_ms: int
    task: TaskLine | None = None  #: as it is now; null: the id is that of a group
    runs: list[TaskLine] = []  #: its runs and messages, the oldest first
    events: list[StoryEvent] = []  #: the same in words
    parents: list[TaskLine] = []  #: the root first
    before: list[TaskLine] = []  #: if it is not sent yet: the tasks that must end first
    after: list[TaskLine] = []  #: tasks that are sent when it has succeeded
    children: TaskList = TaskList()  #: the tasks that it has sent
    header: GroupStory | None = None  #: of the chord that it waits or waited for
    group: GroupStory | None = None  #: that it is, or of which it is a part
    gaps: list[str] = []  #: what could not be seen
