"""Exports the history of a cache key in Jepsen's format, which Knossos can check.

    {:process 3, :type :invoke, :f :cas, :value [4 7]}      the call starts
    {:process 3, :type :ok, :f :cas, :value [4 7]}          it succeeded; :fail: it did not
                                                            :info: the outcome is unknown

A key is modeled as a compare-and-set register (Knossos' `cas-register`). Each written string gets a
number, and 0 means no value, so every history starts with a write of 0.

    read, put, add, compare_and_set      read, write, cas from 0, cas
    delete that found a value            write of 0
    delete that found no value           read of 0
"""

from collections.abc import Iterable, Iterator
from itertools import count
from typing import Final, NamedTuple

from tests.chaos.histories.calls import Call, CallType, Value
from tests.chaos.histories.history import NEVER

NOTHING: Final = 0


class Event(NamedTuple):
    """The invocation or completion of an operation."""

    process: int
    type: str
    f: str
    value: int | tuple[int, int] | None

    def __str__(self) -> str:
        value = "nil" if self.value is None else str(self.value).replace(",", "")
        value = value.replace("(", "[").replace(")", "]")
        return f"{{:process {self.process}, :type :{self.type}, :f :{self.f}, :value {value}}}"


def written(calls: Iterable[Call]) -> str:
    """Format the calls on one string-valued key as a file with one event per line."""
    return "".join(f"{event}\n" for event in events(calls))


def events(calls: Iterable[Call]) -> Iterator[Event]:
    """Yield all invocations and completions in time order."""
    processes, numbers = count(), _Numbers()
    first = next(processes)
    yield Event(first, "invoke", "write", NOTHING)
    yield Event(first, "ok", "write", NOTHING)
    of_callers: dict[str, int] = {}
    timed: list[tuple[float, Event]] = []
    for call in sorted(calls, key=lambda call: call.began):
        if call.who not in of_callers:
            of_callers[call.who] = next(processes)
        begins, ends = _pair(of_callers[call.who], call, numbers)
        timed += [(call.began, begins), (call.ended, ends)]
        if ends.type == "info":
            del of_callers[call.who]  # the format forbids reusing a process after :info
    for _, event in sorted(timed, key=lambda each: each[0]):
        yield event


class _Numbers:
    """Assigns numbers to strings in order of first use."""

    def __init__(self) -> None:
        self._known: dict[Value, int] = {None: NOTHING}

    def __getitem__(self, value: Value) -> int:
        return self._known.setdefault(value, len(self._known))


def _pair(process: int, call: Call, numbers: _Numbers) -> tuple[Event, Event]:
    end = "info" if call.ended == NEVER else "ok" if call.done else "fail"
    match call.did:
        case CallType.READ:
            f, value = "read", numbers[call.value]
        case CallType.PUT:
            f, value = "write", numbers[call.value]
        case CallType.ADD:
            f, value = "cas", (NOTHING, numbers[call.value])
        case CallType.REPLACE:
            f, value = "cas", (numbers[call.over], numbers[call.value])
        case CallType.DELETE if end == "fail":
            f, value, end = "read", NOTHING, "ok"
        case CallType.DELETE:
            f, value = "write", NOTHING
        case CallType.COUNT:
            raise ValueError(f"a register does not count: {call}")
    asked = None if f == "read" else value
    return Event(process, "invoke", f, asked), Event(process, end, f, value)
