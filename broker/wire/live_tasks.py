"""Protocol for listing and counting the unfinished tasks of a virtual host.

A node keeps no index of task names, so `ScanTasks` reads message headers. It does a bounded amount
of work on every shard, and a long scan takes several operations. Its cursor has four numbers for
each shard with more messages: the shard, and the last due time, message id and queue id scanned.
"""

from enum import IntEnum
from typing import Annotated, Final

import msgspec
from msgspec import Meta

from broker.wire.base import ClientOperation
from broker.wire.tasks import ROOTS_MAX

SCAN: Final = "scan-tasks"
"""The name under which a `ScanQuestion` is sent."""
SCAN_CHORDS: Final = "scan-chords"
"""The same for a `ChordsQuestion`."""
ROWS_MAX: Final = 1000
"""Maximum number of tasks in one reply."""
ON_WORKERS_MAX: Final = 10_000
"""Number of in-flight tasks, oldest first, after which no more are read."""
CURSOR_WIDTH: Final = 4

REVOKED: Final = "revoked"
LOST: Final = "lost"
EXPIRED: Final = "expired"
DEAD: Final = "dead"
UNIQUE: Final = "unique"
LIMITED: Final = "limited"
ON_HOLD: Final = "on hold"
"""Values of `LiveTask.obstacle`, in addition to the keys of `set_aside.WAIT_TEXTS`."""


class Stage(IntEnum):
    """The messages that a scan covers. Each message of an unfinished task is in one stage."""

    IN_FLIGHT = 0  #: delivered to a worker; oldest first
    WAITING = 1  #: ready, set aside, or waiting for a unique task's previous run; oldest first
    DELAYED = 2  #: waiting for their due time; earliest first


class LiveFilter(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """Search criteria for unfinished tasks. The fields have the same meaning as in `TaskFilter`."""

    task: str = ""
    exact_task: str = ""  #: the full name, without wildcards
    queue: str = ""
    key: str = ""
    text: str = ""
    task_id: str = ""
    root_id: str = ""
    group_id: str = ""
    is_retry: bool | None = None  #: only retries, or only first attempts; None: both
    session: int = 0  #: skip the tasks in flight to other sessions
    root_ids: Annotated[tuple[str, ...], Meta(max_length=ROOTS_MAX)] = ()


class ScanTasks(ClientOperation, frozen=True, tag=160):
    """List or count the virtual host's unfinished tasks. Reply: a `ScannedTasks`."""

    stage: Stage
    filter: LiveFilter
    after: Annotated[tuple[Annotated[int, Meta(ge=0)], ...], Meta(max_length=16_384)] = ()
    limit: int = 50  #: maximum number of rows; 0: count the tasks instead


class LiveTask(msgspec.Struct, array_like=True, gc=False):
    """The message of an unfinished task. Times are Unix time in ms."""

    queue: str
    message_id: int
    sent_ms: int
    due_ms: int  #: the task's ETA, or else its message's due time; 0: none
    retries: int
    task_id: str
    task: str = ""
    arguments: str = ""
    key: str = ""
    obstacle: str = ""  #: why a waiting task is not delivered, or an in-flight one not started
    session: int = 0  #: the session to which it is in flight
    delivered_ms: int = 0
    has_started: bool = False  #: its worker has marked it as started; see `Outcome.BEGUN`
    is_match: bool = True
    """False for an in-flight task that the filter excludes.

    It is listed anyway, because it may occupy one of its worker's slots.
    """
    root_id: str = ""


class ScannedTasks(msgspec.Struct, array_like=True):
    """The result of one step of a scan. A step can be empty even though more results follow."""

    rows: list[LiveTask] = []
    next: tuple[int, ...] | None = None  #: None: the scan is complete
    scanned: int = 0  #: number of messages that this step read
    matched: int = 0  #: in a count, the matching tasks; the first step includes unread ones
    retries: int = 0  #: in a count, the retries among the matching messages that were read
    candidates: int = 0  #: in the first step, the number of messages that may match
    now_ms: int = 0  #: by the cluster's clock


class ScanQuestion(msgspec.Struct, frozen=True, array_like=True):
    """The per-shard query for `ScanTasks`."""

    vhost: str
    stage: Stage
    filter: LiveFilter
    after: tuple[int, int, int] | None
    limit: int


class ScanStep(msgspec.Struct, array_like=True):
    """A shard's response to a `ScanQuestion`."""

    found: ScannedTasks
    positions: list[tuple[int, int, int]] = []  #: the cursor after each row


class ScanChords(ClientOperation, frozen=True, tag=222):
    """List the chords that a batch of a shard's tasks lead to. Reply: a `ScannedChords`."""

    shard: int = 1
    after: Annotated[int, Meta(ge=0)] = 0  #: from the previous response, like `span`
    span: Annotated[int, Meta(ge=0)] = 0


class ChordsQuestion(msgspec.Struct, frozen=True, array_like=True):
    """The query for `ScanChords`."""

    vhost: str
    after: int
    span: int


class ScannedChords(msgspec.Struct, frozen=True, array_like=True):
    """The result of one step. A complete scan can be continued, to read newer messages."""

    groups: list[str]  #: the IDs of the chords' headers, and of other groups
    after: int  #: the message ID up to which the shard has been read
    span: int  #: an estimate of the range of IDs that the next step can cover
    is_complete: bool
