"""Protocol for unique tasks, of which a queue runs one and keeps one waiting per unique ID.

A publisher sets the headers below. Its node validates them and writes a `UniqueCall` to the log as
the option `UNIQUE_LOGGED`, because the state machine does not read payloads. The queue's behavior
is described in `broker/services/queues/unique/`.
"""

import math
from collections.abc import Mapping
from datetime import timedelta
from enum import IntEnum
from typing import Annotated, Final

import msgspec

from broker.errors import ConfigError
from broker.wire.base import describe_type

UNIQUE_PREFIX: Final = "x-unique-"
UNIQUE: Final = "x-unique-task"
"""Header with the unique ID. Calls with the same ID, tenant and queue are merged."""
ACROSS_TENANTS: Final = "*:"
"""Prefix of a unique ID that applies to all tenants together."""
QUIET: Final = "x-unique-quiet"
"""Header with the milliseconds without further calls after which the task becomes due."""
AT_LATEST: Final = "x-unique-at-latest"
"""Header with the most milliseconds by which `QUIET` may delay the first call."""
RESENT: Final = "x-unique-resent"
"""Header that marks a repeat of an earlier call, whose arguments must not replace newer ones.

Celery's own retries are recognized by their `retries` header instead.
"""
CALLED_AT: Final = "x-unique-called-at"
"""Header with the Unix time in ms of the original call. It orders repeated calls among themselves.

It never lets one replace a new call, so a sender's wrong clock cannot make a retry do that.
"""

UNIQUE_LOGGED: Final = "raftmq-unique"
"""Name of the option that holds a `UniqueCall`."""

ID_BYTES_MAX: Final = 255
DELAY_MS_MAX: Final = 366 * 86_400_000
AT_LATEST_FACTOR: Final = 10
"""`AT_LATEST` defaults to this multiple of `QUIET`."""

HELD_MS: Final = 253_402_214_400_000
"""The due time of a copy that waits for the run in flight to finish: 9999-12-31 UTC.

Such a copy is stored as a scheduled message, and every client can display this time.
"""

HELD_TEXT: Final = "waiting for the previous run"
"""Displayed in place of `HELD_MS`."""

SUPERSEDED: Final = "a newer call"
"""The detail of `Ending.DELETED` for a call that was dropped instead of merged, at a limit."""

_U64 = Annotated[int, msgspec.Meta(ge=0, le=(1 << 63) - 1)]


class CallKind(IntEnum):
    """How a message joins the waiting copy."""

    NEW = 0  #: as the newest call, whose arguments are used
    RESENT = 1  #: as the oldest call, unless the newest is a repeat of an earlier call
    DEAD = 2  #: like `RESENT`, but only in a queue that has workers, so dead letters stay apart


class UniqueCall(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """One call of a unique task, as the state machine receives it."""

    hash: _U64  #: hash of the unique ID
    task_id: str = ""  #: "" if the message is not a Celery task
    kind: CallKind = CallKind.NEW
    quiet_ms: _U64 = 0
    at_latest_ms: _U64 = 0
    called_ms: _U64 = 0  #: see `CALLED_AT`; 0 if unknown
    joins_when_due: bool = False  #: its due time is the caller's own, and not a retry's delay


def unique_call_of(value: object) -> UniqueCall | None:
    """Parse the option `UNIQUE_LOGGED`. Return None if it is invalid."""
    try:
        return msgspec.convert(value, UniqueCall)
    except msgspec.ValidationError:
        return None


def unique_headers(id: str, quiet: object, at_latest: object) -> dict[str, str | int]:
    """Return the headers of a unique task, given its delays in seconds or None.

    The result is empty if nothing is given.

    Raises:
        ConfigError: A delay is invalid, or lacks the value that it depends on.
    """
    quiet_ms, at_latest_ms = _delay_ms("quiet", quiet), _delay_ms("at_latest", at_latest)
    if quiet_ms is not None and not id:
        raise ConfigError("quiet: only a unique task can be debounced; set its unique ID")
    if at_latest_ms is not None and not quiet_ms:
        raise ConfigError("at_latest: it limits the delay that quiet causes, so set quiet too")
    if quiet_ms and at_latest_ms is not None and at_latest_ms < quiet_ms:
        raise ConfigError(f"at_latest is {at_latest!r}; it must be at least quiet ({quiet!r})")
    headers = {UNIQUE: id, QUIET: quiet_ms, AT_LATEST: at_latest_ms}
    return {
        name: value for name, value in headers.items() if isinstance(value, str | int) and value
    }


def _delay_ms(name: str, delay: object) -> int | None:
    if delay is None:
        return None
    seconds = delay.total_seconds() if isinstance(delay, timedelta) else delay
    most = DELAY_MS_MAX // 1000
    if (
        isinstance(seconds, bool)
        or not isinstance(seconds, int | float)
        or not 0 <= seconds <= most
    ):
        raise ConfigError(f"{name} is {delay!r}; it must be a number of seconds from 0 to {most}")
    return math.ceil(round(seconds * 1000, 3))


def unique_headers_error(headers: Mapping[str, object]) -> str:
    """Return an error message for the first invalid header of a unique task, or ""."""
    id, quiet, at_latest = (headers.get(name) for name in (UNIQUE, QUIET, AT_LATEST))
    if id is not None:
        if type(id) is not str:
            return f"header {UNIQUE} must be a string, not {describe_type(id)}"
        if not 1 <= (size := len(id.encode(errors="replace"))) <= ID_BYTES_MAX:
            return (
                f"header {UNIQUE} is {size} bytes long, but only 1 to {ID_BYTES_MAX} "
                "bytes are allowed"
            )
    called_ms = headers.get(CALLED_AT)
    if called_ms is not None and (type(called_ms) is not int or not 0 <= called_ms < HELD_MS):
        return f"header {CALLED_AT} must be a Unix time in milliseconds"
    for name, value, needed in ((QUIET, quiet, UNIQUE), (AT_LATEST, at_latest, QUIET)):
        if value is None:
            continue
        if type(value) is not int or not 0 <= value <= DELAY_MS_MAX:
            shown = value if type(value) is int else describe_type(value)
            return f"header {name} must be 0 to {DELAY_MS_MAX} milliseconds, not {shown}"
        if headers.get(needed) is None:
            return f"header {name} requires the header {needed}"
    if isinstance(quiet, int) and isinstance(at_latest, int) and at_latest < quiet:
        return f"header {AT_LATEST} must not be less than {QUIET}"
    return ""
