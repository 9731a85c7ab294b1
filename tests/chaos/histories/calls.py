"""The recorded calls of cache clients, and the sequential model of a key.

Times are in ms on one clock for the whole history. A write that got no response ends at `NEVER`: it
may have taken effect at any later time, or not at all. Written strings are unique and counters only
increase, so a key holds each value for a single contiguous interval.
"""

from enum import IntEnum
from typing import Final, NamedTuple

from tests.chaos.histories.history import NEVER

Value = str | int | None
"""The value of a key, or None if it has none."""
WRONG: Final = "no such state"


class CallType(IntEnum):
    """The type of a cache operation."""

    READ = 0
    PUT = 1
    ADD = 2
    REPLACE = 3  #: compare_and_set
    DELETE = 4
    COUNT = 5  #: incr by 1


class Call(NamedTuple):
    """One call, as observed by its caller."""

    did: CallType
    key: str
    who: str
    began: float
    ended: float = NEVER
    done: bool = False  #: whether the caller was told that it succeeded
    value: Value = None  #: the value read or written, or the new count
    over: Value = None  #: the value that REPLACE expects
    version: int = 0  #: the value's version, or 0 if the caller did not get it

    def __str__(self) -> str:
        what = f"{self.who} {self.did.name.lower()} {self.value!r}"
        if self.did is CallType.REPLACE:
            what += f" over {self.over!r}"
        end = "no answer" if self.ended == NEVER else "done" if self.done else "not done"
        return f"[{self.began:.2f}, {self.ended:.2f}] {what}: {end}"


def step(state: Value, call: Call) -> Value:
    """Return the value after a call, or `WRONG` if its response is invalid in `state`."""
    match call.did:
        case CallType.READ:
            right = state == call.value
        case CallType.PUT:
            return call.value if call.done else state  # a rejected put changes nothing
        case CallType.ADD:
            right = call.done == (state is None)
        case CallType.REPLACE:
            right = call.done == (state == call.over)
        case CallType.DELETE:
            right = call.done == (state is not None)
        case CallType.COUNT:
            right = not call.done or call.value == _next(state)
    if not right:
        return WRONG
    return call.value if call.done else state


def unanswered(state: Value, call: Call) -> Value:
    """Like `step`, for a call without a response that is assumed to take effect now."""
    done = call._replace(done=True)
    return step(state, done._replace(value=_next(state)) if call.did is CallType.COUNT else done)


def _next(state: Value) -> Value:
    return state + 1 if isinstance(state, int) else 1 if state is None else WRONG
