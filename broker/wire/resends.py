"""The publish option with which a message is queued once, although several sessions send it.

The publisher's node validates `RESEND` and writes it to the log as `RESEND_LOGGED`. Logs of earlier
releases contain `RESEND` itself, which has no effect there.
"""

from typing import Annotated, Final

import msgspec

RESEND: Final = "resend"
RESEND_LOGGED: Final = "raftmq-resend"
ATTEMPTS_MAX: Final = 100

_NUMBER_MAX: Final = (1 << 63) - 1
_Number = Annotated[int, msgspec.Meta(ge=0, le=_NUMBER_MAX)]


class Resend(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """Identifies the copies of a message that a queue may already have received."""

    attempts: Annotated[list[tuple[_Number, _Number]], msgspec.Meta(max_length=ATTEMPTS_MAX)] = []
    """The (session, seq) of each earlier publish whose session ended before it was answered."""
    step: _Number = 0
    """A hash that identifies a workflow step that two workers may send, or 0."""
    step_ms: _Number = 0
    """How long the queue remembers `step` in a log from before 0.5.0; see `queues/step_ids.py`."""


def resend_of(value: object) -> Resend | None:
    """Parse the value of either option. Return None if it is invalid."""
    try:
        return msgspec.convert(value, Resend)
    except msgspec.ValidationError:
        return None


def first_attempt_step(value: object) -> int:
    """Return the step if the value of either option is valid and names no attempt, otherwise 0.

    This is the value in nearly every message of a workflow, so it bypasses `resend_of`.
    """
    if type(value) is not list or len(value) != 3:
        return 0
    attempts, step, step_ms = value
    if attempts != [] or type(step) is not int or type(step_ms) is not int:
        return 0
    return step if 0 <= step <= _NUMBER_MAX and 0 <= step_ms <= _NUMBER_MAX else 0
