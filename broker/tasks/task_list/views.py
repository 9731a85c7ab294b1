"""The rows, pages and counts of the task list."""

from typing import Final

import msgspec

from broker.tasks.lookup.progress import ListedProgress
from broker.wire.tasks import HistoryGap

RUNNING: Final = "running"
QUEUED: Final = "queued"
SCHEDULED: Final = "scheduled"
RETRYING: Final = "retrying"
FAILED: Final = "failed"
SUCCEEDED: Final = "succeeded"
LIVE_STATES: Final = (RUNNING, QUEUED, SCHEDULED, RETRYING)
"""An unfinished task is in exactly one of these states."""
COUNTED_STATES: Final = (*LIVE_STATES, FAILED, SUCCEEDED)

HUNG: Final = "hung"
RESERVED: Final = "reserved"


class ListedTask(msgspec.Struct, frozen=True, kw_only=True):
    """An unfinished task, or one finished run. Times are Unix time in ms, or null if unknown."""

    task_id: str
    task: str  #: task name; "" for a message without Celery headers
    state: str
    """Running, queued, scheduled, retrying, failed or succeeded; or for other finished runs, retry,
    crashed, revoked, ignored or merged. A waiting message that will not run is revoked, failed or
    dead.
    """
    detail: str = ""
    """For a running task, hung. For a failed one, rejected or lost. For a waiting one, reserved (by
    a worker), paused, resuming, routing, unregistered, arguments, unique, limited, on hold,
    revoked, expired or lost.
    """
    arguments: str
    queue: str
    key: str  #: fairness key
    worker: str = ""
    retries: int  #: number of retries before this attempt
    message_id: int | None = None  #: null once it has finished, or if it outlived its session
    sent_ms: int | None
    due_ms: int | None = None  #: its ETA
    delivered_ms: int | None = None  #: when its worker received it
    begun_ms: int | None = None  #: null for a running task until its worker has reported it
    ended_ms: int | None = None
    waited_s: float | None = None
    ran_s: float | None = None
    error: str = ""  #: exception class name
    message: str = ""  #: exception message, or the reason that the task did not run
    traceback: str = ""  #: if requested
    progress: ListedProgress | None = None  #: only for a running task that reports it


class TaskListCounts(msgspec.Struct, frozen=True, kw_only=True):
    """The number of matching tasks in each state.

    The counts of failed and succeeded runs cover at most a week.
    """

    running: int
    queued: int
    scheduled: int
    retrying: int
    failed: int
    succeeded: int
    at_least: list[str] = []  #: states whose count is a lower bound, because a scan was cut short
    at_most: list[str] = []  #: states whose count is an upper bound
    last_week_only: bool = False  #: the requested period starts earlier than runs are counted


class TaskListPage(msgspec.Struct, frozen=True, kw_only=True):
    """One page of the task list."""

    tasks: list[ListedTask]
    next: tuple[int, ...] | None  #: pass as `after` to get the next page; null on the last page
    partial: bool = False  #: the search ran out of time before the page was full; `next` continues
    scanned: int = 0  #: number of messages read for this page
    unlisted: bool = False  #: workers have more tasks than can be listed, so the newest are missing
    now_ms: int = 0  #: by the cluster's clock; 0 for finished runs
    counts: TaskListCounts | None = None
    gap: HistoryGap | None = None  #: on the last page, set if older runs have been deleted
    progress_unread: int = 0  #: number of running tasks, at the end, whose progress was not read
