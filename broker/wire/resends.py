"""The publish option with which a message is queued once, although several sessions send it.

The publisher's node validates `RESEND` and writes it to the log as `RESEND_LOGGED`, if all nodes
support it. Nodes of earlier releases log `RESEND` unchanged, without effect.
"""

from __future__ import annotations

from typing import Annotated, Final

import msgspec

RESEND: Final = "resend"
RESEND_LOGGED: Final = "raftmq-resend"
ATTEMPTS_MAX: Final = 100

_Number = Annotated[int, msgspec.Meta(ge=0, le=(1 << 63) - 1)]


class Resend(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """Identifies the copies of a message that a queue may already have received."""

    attempts: Annotated[list[tuple[_Number, _Number]], msgspec.Meta(max_length=ATTEMPTS_MAX)] = []
    """The (session, seq) of each earlier publish whose session ended before it was answered."""
    step: _Number = 0
    """A hash that identifies a workflow step that two workers may send, or 0."""
    step_ms: _Number = 0  #: how long the queue remembers `step`


def resend_of(value: object) -> Resend | None:
    """Parse the value of either option. Return None if it is invalid."""
    try:
        return msgspec.convert(value, Resend)
    except msgspec.ValidationError:
        return None
