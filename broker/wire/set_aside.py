"""Protocol for tasks that a queue sets aside: those that are paused or that a worker declined.

A worker *declines* a task that it has not registered, or whose arguments do not fit. The queue then
offers it to workers with other code. An operator *pauses* a task name in a whole virtual host.
`broker/services/queues/set_aside/` describes how a queue handles both.
"""

from enum import IntEnum
from typing import Final

import msgspec

from broker.wire.base import ClientCommand, ClientOperation, Command
from broker.wire.key_limits import Rate

CODE_VERSION: Final = "x-code-version"
"""Consumer argument with a positive hash of the names and signatures of a worker's tasks.

It has no effect until a task is declined, so nodes of every release can copy it into the log.
"""
TASK_LOGGED: Final = "raftmq-task"
"""Message option with the task's name. A node adds it while that name is paused."""

WAIT_MS_MAX: Final = 31 * 86_400_000
PAUSES_PER_VHOST_MAX: Final = 100
PAUSES_MAX: Final = 1000
SUMMARIES_MAX: Final = 120
"""Maximum number of `SetAsideCount` items per queue in the status, largest first."""

PAUSED_TASKS: Final = "paused_tasks"
"""The `Inspect` kind that lists `PausedTask` records."""


class WaitCause(IntEnum):
    """Why a task was set aside."""

    PAUSED = 0
    UNREGISTERED = 1
    ARGUMENTS = 2  #: the arguments do not fit the task's signature


PAUSED: Final = "paused"
RESUMING: Final = "resuming"
ROUTING: Final = "routing"
UNREGISTERED: Final = "unregistered"
ARGUMENTS: Final = "arguments"

WAIT_TEXTS: Final = {
    PAUSED: "paused",
    RESUMING: "being resumed at a limited rate",
    ROUTING: "waiting for a worker with other code",
    UNREGISTERED: "waiting for a worker that has registered it",
    ARGUMENTS: "waiting for a worker that accepts its arguments",
}
"""The states of a task that is set aside, each with a phrase that can follow "the task is"."""


# --- declining ----------------------------------------------------------------------------


class DeclineMessage(ClientOperation, frozen=True, tag=115):
    """Return a task that this worker cannot run, without counting the delivery. Confirmed."""

    shard: int
    queue: int
    id: int
    token: int
    task: str
    cause: int  #: a `WaitCause` other than `PAUSED`
    wait_ms: int  #: how long the task may wait if no connected worker can run it


class Decline(ClientCommand, frozen=True, tag=27):
    """Set an in-flight message aside for consumers with another `CODE_VERSION`."""

    queue: int
    id: int
    token: int
    task: str
    cause: int
    wait_ms: int


# --- pausing ------------------------------------------------------------------------------


class PauseTask(ClientOperation, frozen=True, tag=116):
    """Pause or resume a task name in all queues. Confirmed shortly before it takes effect."""

    name: str
    paused: bool = True
    rate: str = ""  #: when resuming, the rate at which each queue releases its backlog


class TaskPause(ClientCommand, frozen=True, tag=126):
    """Pause or resume a task name in the session's virtual host."""

    name: str
    paused: bool
    rate: Rate | None
    by: str


class SetAside(Command, frozen=True, tag=143):
    """Set aside messages that the shard leader has identified as calls of a paused task."""

    queue: int
    task: str
    ids: tuple[int, ...]
    token: int = 0  #: the token of a delivery that was not sent; 0: the messages are ready


class TaskRule(msgspec.Struct, frozen=True, array_like=True):
    """The part of a `PausedTask` that a queue needs."""

    name: str
    rate: Rate | None = None  #: None: paused


EVERY_TASK: Final = ""
"""The reserved task name of the pause after a restore; see `metadata/restore_pause.py`."""
RESTORE_RULE: Final = TaskRule(EVERY_TASK, None)


class PausedTask(msgspec.Struct, frozen=True):
    """A task name that is paused, or that was last resumed at a limited rate."""

    vhost: str
    name: str
    since_ms: int  #: Unix time of the last change
    by: str = ""  #: the user who made that change; "" if there are no users
    rate: Rate | None = None  #: None: paused


class SetAsideCount(msgspec.Struct, frozen=True):
    """The number of calls of one task that a queue has set aside in one state."""

    task: str
    state: str  #: paused, resuming, routing, unregistered or arguments
    count: int
    fails_ms: int | None = None  #: for the last two states: when the first of the calls fails


SetAsideOperation = DeclineMessage | PauseTask
SetAsideCommand = Decline | SetAside | TaskPause
