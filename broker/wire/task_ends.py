"""How a task ended, as its worker says when it settles the task's message.

The record is encoded once, by the worker. The same bytes go into the log and into the history.
"""

from __future__ import annotations

from collections.abc import Mapping
from enum import IntEnum
from hashlib import blake2b
from typing import Annotated, Any, Final

import msgspec
from msgspec import Meta

NAME_MAX: Final = 255
"""Characters of a name or an id."""
ARGUMENTS_MAX: Final = 1024
MESSAGE_MAX: Final = 500
TRACEBACK_MAX: Final = 8192
KEPT_BYTES_MAX: Final = 64 << 10
"""A task whose message is larger cannot be run again from the history."""
FOLLOWERS_MAX: Final = 8

RESULT_KEY: Final = "celery-task-meta-"
"""The prefix of a task's id in the key of its result."""

DJANGO_RUNNER: Final = "raftmq.run_django_task"
"""The Celery task that runs every `django.tasks` task. Its `shadow` is the real task's name."""

UNKNOWN: Final = -1
"""In place of a duration, if the task did not run or nobody knows how long."""


class EndState(IntEnum):
    """How one run of a task ended."""

    SUCCESS = 0
    FAILURE = 1
    RETRY = 2  #: it runs again, with the same id
    REJECTED = 3  #: it raised `Reject` without `requeue`, or no worker knows it
    REVOKED = 4  #: also if it expired, or was purged, deleted or dropped
    LOST = 5  #: its worker went away, or it came back too often
    IGNORED = 6  #: it raised `Ignore`, as a task does that replaces itself
    MERGED = 7  #: deduplication has merged it into another call


STATE_NAMES: Final = tuple(state.name.lower() for state in EndState)
"""What people and JSON call the states, by their numbers."""
FAILED: Final = (EndState.FAILURE, EndState.REJECTED, EndState.LOST)
"""The states of a task that has failed for good."""

_Name = Annotated[str, Meta(max_length=NAME_MAX)]
_Number = Annotated[int, Meta(ge=UNKNOWN, le=1 << 53)]


class KeptMessage(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The message of a failed task, with which it can run again."""

    exchange: _Name
    routing_key: _Name
    priority: Annotated[int, Meta(ge=0, le=9)]
    payload: Annotated[bytes, Meta(max_length=KEPT_BYTES_MAX)]


class Follower(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """A task that is sent only after another one has ended: see `followers.py`."""

    task_id: _Name
    task: _Name
    header_id: _Name = ""  #: if it is the body of a chord: the group that it waits for
    group_id: _Name = ""  #: the group of which it is a part
    group_index: _Number = UNKNOWN

    @property
    def ids(self) -> tuple[str, str, str]:
        """The ids by which somebody may ask for it."""
        return self.task_id, self.header_id, self.group_id


class TaskEnd(msgspec.Struct, array_like=True, gc=False):
    """One run of a task."""

    task: _Name
    task_id: _Name
    state: EndState
    ran_us: _Number = UNKNOWN
    waited_ms: _Number = UNKNOWN  #: from its publish, or its ETA, until it began
    sent_ms: _Number = 0  #: Unix time of its publish; 0: it was never sent
    worker: _Name = ""
    arguments: Annotated[str, Meta(max_length=ARGUMENTS_MAX)] = ""  #: from Celery's `argsrepr`
    retries: _Number = 0
    parent_id: _Name = ""
    root_id: _Name = ""  #: "": its own id
    group_id: _Name = ""
    key: _Name = ""  #: its header `x-key`
    error: _Name = ""  #: the name of the exception's class
    message: Annotated[str, Meta(max_length=MESSAGE_MAX)] = ""  #: of the error, or why it ended
    traceback: Annotated[str, Meta(max_length=TRACEBACK_MAX)] = ""
    kept: KeptMessage | None = None
    group_index: _Number = UNKNOWN  #: its place in its group, from 0
    followers: Annotated[tuple[Follower, ...], Meta(max_length=FOLLOWERS_MAX)] = ()


CRASHED: Final = "crashed"
CRASH_ERROR: Final = "WorkerLostError"
CHORD_ERROR: Final = "ChordError"


def is_failed_body(sent_ms: int | None, error: str) -> bool:
    """Return whether a record is that of a chord's body that failed without being sent."""
    return not sent_ms and error == CHORD_ERROR


def outcome_of(end: TaskEnd) -> str:
    """Return one of `STATE_NAMES`, or `CRASHED` if the run's process died and the task runs again.

    A crash is stored as a retry with `CRASH_ERROR`, because released nodes and clients cannot
    decode a new `EndState`.
    """
    is_crash = end.state is EndState.RETRY and end.error == CRASH_ERROR
    return CRASHED if is_crash else STATE_NAMES[end.state]


encode_end: Final = msgspec.msgpack.Encoder().encode
_decode: Final = msgspec.msgpack.Decoder(TaskEnd).decode
END_BYTES_MAX: Final = 128 << 10
LATER_BYTES_MAX: Final = 512
"""Of fields that only a later version knows. This bounds how deep they are nested: where a decoder
gives up depends on the Python and on the caller's stack, and all replicas must decide alike."""


def decode_end(data: bytes) -> TaskEnd | None:
    """Return the record in these bytes; None if they are none, or exceed a limit."""
    if len(data) > END_BYTES_MAX:
        return None
    try:
        record = _decode(data)
    except (msgspec.DecodeError, UnicodeDecodeError, RecursionError):
        return None
    if len(data) > LATER_BYTES_MAX and len(data) - len(encode_end(record)) > LATER_BYTES_MAX:
        return None
    return record


def end_of(
    headers: Mapping[str, Any],
    state: EndState,
    sent_ms: int,
    worker: str = "",
    ran_us: int = UNKNOWN,
    waited_ms: int = UNKNOWN,
) -> TaskEnd:
    """Return the record of a run, without an error. headers: of Celery's message, unchecked."""
    get = headers.get
    id, root_id, retries = name_of(get("id")), get("root_id"), get("retries")
    name, shadow = name_of(get("task")), get("shadow")
    arguments = _arguments(get("argsrepr"), get("kwargsrepr"))
    if shadow and name == DJANGO_RUNNER:
        name = name_of(shadow)
    elif shadow and shadow != name:
        # A shadow often differs for each call, so it cannot be the name that statistics group by.
        label = f" [{name_of(shadow)}]"
        arguments = (cut(arguments, ARGUMENTS_MAX - len(label)) + label).lstrip()
    return TaskEnd(
        name,
        id,
        state,
        ran_us,
        waited_ms,
        sent_ms,
        name_of(worker),
        arguments,
        retries if type(retries) is int and 0 <= retries <= 1 << 53 else 0,
        name_of(get("parent_id")),
        "" if root_id == id else name_of(root_id),
        name_of(get("group")),
        name_of(get("x-key")),
        group_index=index_of(get("group_index")),
    )


def index_of(value: object) -> int:
    """Return a task's place in its group, from an unchecked value."""
    return value if type(value) is int and 0 <= value <= 1 << 53 else UNKNOWN


def name_of(value: object) -> str:
    """Return a name or an id that fits into a record, from an unchecked value.

    A longer one is shortened and ends with a hash, so that different ids stay different.
    """
    if value is None:
        return ""
    if type(value) is str and len(value) <= NAME_MAX and value.isascii():
        return value  # nearly all
    data = str(value).encode(errors="backslashreplace")
    if len(text := data.decode()) <= NAME_MAX:
        return text
    digest = blake2b(data, digest_size=8).hexdigest()
    return cut(text, NAME_MAX - len(digest)) + digest


def _arguments(args: object, kwargs: object) -> str:
    if not kwargs or kwargs == "{}":
        return cut(str(args or ""), ARGUMENTS_MAX)
    if not args or args in ("()", "[]"):
        return cut(str(kwargs), ARGUMENTS_MAX)
    named = cut(str(kwargs), max(ARGUMENTS_MAX // 2, ARGUMENTS_MAX - 1 - len(str(args))))
    return f"{cut(str(args), ARGUMENTS_MAX - 1 - len(named))} {named}"


def cut(text: str, most: int) -> str:
    """Return at most so many characters of a text, in a form that UTF-8 can encode."""
    if not text.isascii():
        text = text[: most + 1].encode(errors="backslashreplace").decode()
    return text if len(text) <= most else f"{text[: most - 1]}…"
