"""The checkpoint of a resumable task, which is stored as JSON in the cluster's result store.

An application can reuse a task ID, so a checkpoint also names its *call*: the message that first
delivered the task. Each `self.retry()` carries that name in a header.
"""

import zlib
from collections.abc import Mapping
from typing import Any, Final

import msgspec

from broker.tasks.model.task_json import UNREADABLE
from broker.wire.queues import MessageView

CALL: Final = "raftmq_call"
"""The name of the call: a header of its retries, and a property of its running message."""
RESUMES: Final = "raftmq_resumes"
"""The header with the ID of the failed task whose checkpoint an operator's retry takes over."""
VALUE_BYTES_MAX: Final = 64 << 10
KEEP_S: Final = 32 * 86_400
"""Time for which the last checkpoint of an unfinished task is kept. It exceeds the longest hold."""


class Progress(msgspec.Struct, frozen=True, kw_only=True):
    """How far a resumable task had come at its last checkpoint."""

    done: int | float | None = None  #: null unless the task reports it
    total: int | float | None = None
    at_ms: int = 0  #: Unix time of the checkpoint, by the worker's clock


class Checkpoint(Progress, frozen=True, kw_only=True):
    """A stored checkpoint."""

    value: str = "null"  #: the task's value, as JSON text
    task_id: str = ""  #: an erasure derives the key from it
    call: str = ""
    task: str = ""
    body: int = 0  #: a hash of the message's body
    token: int = 0  #: the fencing token of the run that stored it
    longest_ms: int = 0  #: the longest time that this run has taken to reach a checkpoint
    advanced: tuple[int, int] = (0, 0)
    """The message ID and delivery count of the last run that changed the value."""


def call_of(headers: Mapping[str, Any], queue: str, message_id: int) -> str:
    """Return the name of the call that a message belongs to."""
    return str(headers.get(CALL) or f"{message_id}/{zlib.crc32(queue.encode()):x}")


def is_republished(message: MessageView) -> bool:
    """Return whether a message is a copy, which does not name the call that it continues."""
    return bool(message.deaths or message.moved) and not message.headers.get(CALL)


def decode_checkpoint(data: bytes | None) -> Checkpoint | None:
    """Decode a value of the result store, or return None if it is not a checkpoint."""
    try:
        return msgspec.json.decode(data, type=Checkpoint) if data else None
    except UNREADABLE:
        return None


def progress_of(stored: Checkpoint | None, message: MessageView | None) -> Progress | None:
    """Return a task's progress, unless it is left over from an earlier use of the task's ID."""
    if stored is None or not (
        message is None
        or is_republished(message)
        or stored.call == call_of(message.headers, message.queue, message.id)
    ):
        return None
    return Progress(done=stored.done, total=stored.total, at_ms=stored.at_ms)
