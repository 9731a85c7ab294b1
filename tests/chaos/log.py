"""Logs all traffic of a process for the history checker, before it is sent.

A record is a 4-byte length followed by a msgpack tuple. For traffic, the tuple is (time on the
lease clock in ms, session, whether it was sent, frame).

The log survives if the process is killed. An incomplete final record is ignored.
"""

import itertools
import os
import threading
import time
from collections.abc import Iterator
from pathlib import Path
from typing import NamedTuple

import msgspec

from broker.client.session.core import SessionCore
from broker.protocol import (
    AnyAnswer,
    AnyOperation,
    Beat,
    decode_answers,
    decode_operations,
    encode_answer,
    encode_operations,
    join_answers,
)


class Record(NamedTuple):
    """A frame that a session sent or received."""

    at_ms: float
    session: int  #: numbered per process
    sent: bool
    frame: bytes

    def operations(self) -> list[AnyOperation]:
        """Decode the operations of a sent frame."""
        return list(decode_operations(self.frame).operations)

    def answers(self) -> list[AnyAnswer]:
        """Decode the responses of a received frame."""
        return decode_answers(self.frame)


def now_ms() -> float:
    """Return the time on the lease clock, which all processes on this machine share."""
    return time.clock_gettime_ns(time.CLOCK_BOOTTIME) / 1e6


class Log:
    """A thread-safe, append-only file of records."""

    def __init__(self, path: Path) -> None:
        self._file = os.open(path, os.O_WRONLY | os.O_CREAT | os.O_APPEND, 0o644)

    def write(self, record: object) -> None:
        """Append a record without buffering, so that it survives if the process is killed."""
        data = msgspec.msgpack.encode(record)
        os.write(self._file, len(data).to_bytes(4, "big") + data)


def write_to(path: Path) -> None:
    """Log the traffic of all sessions in this process to `path` from now on."""
    log, numbers, lock = Log(path), itertools.count(1), threading.Lock()
    known: dict[int, tuple[int, SessionCore]] = {}
    take, receive = SessionCore.take, SessionCore.receive

    def write(core: SessionCore, sent: bool, frame: bytes) -> None:
        with lock:
            if id(core) not in known:
                known[id(core)] = (next(numbers), core)  # the reference prevents reuse of its id
            log.write(Record(now_ms(), known[id(core)][0], sent, frame))

    def took(self: SessionCore, now_ms: int) -> list[AnyOperation]:
        operations = take(self, now_ms)
        if operations:
            write(self, True, encode_operations(self.floor, operations))
        return operations

    def received(self: SessionCore, answers: list[AnyAnswer]) -> None:
        heard = [answer for answer in answers if not isinstance(answer, Beat)]
        if heard:
            write(self, False, join_answers([encode_answer(answer) for answer in heard]))
        receive(self, answers)

    SessionCore.take, SessionCore.receive = took, received  # type: ignore[method-assign]


def read_from[T](path: Path, type: type[T]) -> Iterator[T]:
    """Yield all complete records of a log file."""
    data, place = path.read_bytes(), 0
    while place + 4 <= len(data):
        end = place + 4 + int.from_bytes(data[place : place + 4], "big")
        if end > len(data):
            return
        yield msgspec.msgpack.decode(data[place + 4 : end], type=type)
        place = end
