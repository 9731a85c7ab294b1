"""`Results`: the client's access to the result store, with values by key, counters and chords.

    client.results.put(key, b"...", ttl=3600.0, final=True)
    client.results.get(key)

A `Watcher` reports new values, so that the application need not poll:

    watcher = client.results.watcher()
    watcher.add([key])
    while (event := watcher.next(timeout=1.0)) is not None:
        key, value = event

Keys belong to the client's virtual host. Times to live are in seconds; 0 means that a value does
not expire. The store removes an expired value up to a 64th of its time to live later, at most 66 s.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Iterable
from contextlib import suppress
from dataclasses import dataclass
from typing import Any, Generic, NamedTuple, TypeVar

from broker import protocol as p
from broker.client.result_watches import KEYS_PER_OPERATION, Watcher
from broker.client.session.calls import Call
from broker.client.session.checks import (
    check_key,
    check_number,
    check_sendable,
    checked_keys,
    takes,
    ttl_in_ms,
)
from broker.client.session.io_thread import IoThread
from broker.client.session.sender import Build
from broker.client.session.session import Session
from broker.errors import ContentTooLarge, DeadlineExceeded, InvalidArgument

NUMBER_MAX = (1 << 63) - 1
SIZE_MAX = 1 << 50
ASKED_MAX = 1_000
"""Most unanswered `*_nowait` operations in one session; a further one waits for the oldest."""

T = TypeVar("T")


class Asked(Call, Generic[T]):
    """The future answer of a `*_nowait` operation; `wait` returns the answer."""

    __slots__ = ("_io", "_read", "_timeout")

    def __init__(self, io: IoThread, read: Callable[[Any], T], timeout: float) -> None:
        super().__init__()
        self._io, self._read, self._timeout = io, read, timeout

    def wait(self, timeout: float | None = None) -> T:
        """Wait for the answer and return it. Raise the errors that the call itself would raise.

        After `timeout` seconds (default: that of the call), raise `DeadlineExceeded`; the client
        still goes on with the operation.
        """
        return self._read(
            self._io.wait(self, self._timeout if timeout is None else max(0.0, timeout))
        )

    @property
    def answer(self) -> T:
        """The answer of an operation that is done and has no error."""
        return self._read(self.value)


@dataclass(slots=True)
class _Request(Generic[T]):
    """An operation with one answer. Its caller may wait for the answer or not."""

    build: Build
    read: Callable[[Any], T]
    """Makes the caller's result from the answer."""
    timeout: float | None


class ChordProgress(NamedTuple):
    """The progress of a chord: how many parts have come, and which caller must go on."""

    #: how many parts have come; each name counts once
    count: int  # type: ignore[assignment]  # hides tuple.count, which is not needed here
    size: int | None  #: how many parts the chord has; None: not known yet
    claimed: bool  #: this caller must go on with the values; no other does while its session lives
    ended: bool = False  #: a caller has used the values, and has called `chord_end`


class Results:
    """Reads, writes and watches values in the result store. `Client.results` creates it.

    All methods may raise the errors that `Client` names.

    `timeout` is in seconds; None: the client's. If no answer comes in time, the broker may have
    done the operation or not.
    """

    def __init__(self, session: Session) -> None:
        self._session, self._call = session, session.call

    # --- values ---------------------------------------------------------------------------

    def _put(
        self,
        key: str,
        value: bytes,
        *,
        ttl: float = 0.0,
        final: bool = False,
        unless_final: bool = True,
        timeout: float | None = None,
    ) -> _Request[bool]:
        check_key("key", key)
        self._check_value(value, timeout)
        ttl_ms = ttl_in_ms(ttl)
        return _Request(
            lambda seq: p.PutResult(seq, key, value, ttl_ms, bool(final), bool(unless_final)),
            bool,
            timeout,
        )

    @takes(_put)
    def put(self, *args: Any, **options: Any) -> bool:
        """Store a value safely on a majority of nodes. False: a final value exists, and stays.

        unless_final: False overwrites a final value too. Raise `ContentTooLarge` if the value
        exceeds the cluster's `body_bytes_max`, and `ResourceExhausted` if the store is full.
        """
        return self._answer(self._put(*args, **options))

    @takes(_put)
    def put_nowait(self, *args: Any, **options: Any) -> Asked[bool]:
        """Store a value as `put` does, without waiting; `wait` of the result returns the answer.

        The method waits only if `ASKED_MAX` such operations are under way. The answers may come in
        another order.
        """
        return self._ask(self._put(*args, **options))

    def get(self, key: str, *, timeout: float | None = None) -> bytes | None:
        """The newest value of a key; None: there is none, or it has expired."""
        return self.get_many((key,), timeout=timeout)[0]

    def get_many(self, keys: Iterable[str], *, timeout: float | None = None) -> list[bytes | None]:
        """The values of these keys, in order. Each value is that of some moment during the call."""
        asked = checked_keys(keys)
        ends = self._ends(timeout)
        values: list[bytes | None] = [None] * len(asked)
        left = list(range(len(asked)))
        while left:
            some, left = left[:KEYS_PER_OPERATION], left[KEYS_PER_OPERATION:]
            names = tuple(asked[at] for at in some)
            answer = self._call(lambda seq, names=names: p.GetResults(seq, names), _until(ends))  # type: ignore[misc]
            later = []
            for at, value in zip(some, answer, strict=True):
                if value is None or isinstance(value, bytes):
                    values[at] = value
                else:
                    later.append(at)  # the answer had no room for this value
            left = later + left
        return values

    def delete(self, key: str, *, timeout: float | None = None) -> bool:
        """Delete the value of a key, also a final one. False: there was no value."""
        check_key("key", key)
        return bool(self._call(lambda seq: p.DeleteResult(seq, key), timeout))

    def increment(
        self, key: str, by: int = 1, *, ttl: float = 0.0, timeout: float | None = None
    ) -> int:
        """Add to a counter, which begins at 0, and return the new number.

        As with all calls, the broker does this once, even if the client repeats the operation.
        `get` returns a counter as a decimal number. ttl: 0 keeps the present time to live. Raise
        `PreconditionFailed` if the key has a value that is not a counter.
        """
        check_key("key", key)
        check_number("by", by, -NUMBER_MAX, NUMBER_MAX)
        ttl_ms = ttl_in_ms(ttl)
        return int(self._call(lambda seq: p.IncrementResult(seq, key, by, ttl_ms), timeout))

    def expire(self, key: str, ttl: float, *, timeout: float | None = None) -> bool:
        """Set the time to live of a value, from now on; 0: no limit. False: there is no value."""
        check_key("key", key)
        ttl_ms = ttl_in_ms(ttl)
        return bool(self._call(lambda seq: p.ExpireResult(seq, key, ttl_ms), timeout))

    def watcher(self) -> Watcher:
        """A new watcher, which reports values as they are stored."""
        return Watcher(self._session.io_thread())

    # --- chords ---------------------------------------------------------------------------

    def chord_start(
        self, group: str, size: int | None = None, ttl: float = 0.0, *, timeout: float | None = None
    ) -> ChordProgress:
        """Begin a chord, or set how many parts it has. ttl: that of the whole chord, from now on.

        Parts may come before the start. Then this call itself may get the claim to the chord. A
        chord that has ended begins again. Raise `PreconditionFailed` if the chord has another size.
        """
        check_key("group", group)
        count = _size(size)
        ttl_ms = ttl_in_ms(ttl)
        answer = self._call(lambda seq: p.StartChord(seq, group, count, ttl_ms), timeout)
        return ChordProgress(*answer)

    def _part(
        self,
        group: str,
        part: str,
        value: bytes,
        *,
        index: int | None = None,
        size: int | None = None,
        ttl: float = 0.0,
        timeout: float | None = None,
    ) -> _Request[ChordProgress]:
        check_key("group", group)
        check_key("part", part)
        self._check_value(value, timeout)
        if index is not None:
            check_number("index", index, 0, SIZE_MAX)
        place = -1 if index is None else index
        count, ttl_ms = _size(size), ttl_in_ms(ttl)
        return _Request(
            lambda seq: p.AddChordPart(seq, group, part, value, place, count, ttl_ms),
            ChordProgress._make,
            timeout,
        )

    @takes(_part)
    def chord_part(self, *args: Any, **options: Any) -> ChordProgress:
        """Add a part to a chord. Each name counts once, and the first value of a name stays.

        When all parts have come, exactly one caller gets the claim (`claimed`). This caller must go
        on with `chord_values`, and call `chord_end` once its result is safe. The claim belongs to
        the caller's part: if the caller adds this part again, the answer says `claimed` again; with
        another part it does not. If the caller's session ends before `chord_end`, the claim goes to
        the next caller that adds a part again, as a redelivered task does.
        """
        return self._answer(self._part(*args, **options))

    @takes(_part)
    def chord_part_nowait(self, *args: Any, **options: Any) -> Asked[ChordProgress]:
        """Add a part as `chord_part` does, without waiting for the answer: see `put_nowait`."""
        return self._ask(self._part(*args, **options))

    def chord_grow(
        self, group: str, part: str, ttl: float = 0.0, *, timeout: float | None = None
    ) -> ChordProgress:
        """Add one to the number of parts that a chord needs, whether its size is known yet or not.

        part: a name for this increase; each name counts once. The additional part itself may come
        under any name.
        """
        check_key("group", group)
        check_key("part", part)
        ttl_ms = ttl_in_ms(ttl)
        answer = self._call(lambda seq: p.GrowChord(seq, group, part, ttl_ms), timeout)
        return ChordProgress(*answer)

    def chord_values(self, group: str, *, timeout: float | None = None) -> list[bytes]:
        """The values of all parts, by index, then in order of arrival; empty if the chord ended."""
        check_key("group", group)
        ends = self._ends(timeout)
        values: list[bytes] = []
        start: int | None = 0
        while start is not None:
            some, start = self._call(
                lambda seq, start=start: p.GetChordValues(seq, group, start),  # type: ignore[misc]
                _until(ends),
            )
            values += some
        return values

    def chord_progress(self, group: str, *, timeout: float | None = None) -> ChordProgress | None:
        """How far a chord is. This changes nothing, and never gets the claim.

        None: there is no such chord, or a node of an earlier version was asked.
        """
        check_key("group", group)
        answer = self._call(lambda seq: p.GetChordValues(seq, group, SIZE_MAX, True), timeout)
        return ChordProgress(*answer[2]) if len(answer) > 2 and answer[2] else None

    def chord_end(self, group: str, *, timeout: float | None = None) -> None:
        """End a chord, because its values are no longer needed. Later parts change nothing.

        Raise `PreconditionFailed` if another session holds the claim.
        """
        check_key("group", group)
        self._call(lambda seq: p.EndChord(seq, group), timeout)

    # --- ends -----------------------------------------------------------------------------

    def wait_until_sent(self) -> None:
        """Wait until all operations of earlier `*_nowait` calls have left for a node.

        After that, a sudden end of this process does not stop them. Raise the error of a failed
        client.
        """
        self._session.io_thread().wait_until_sent()

    def _answer(self, request: _Request[T]) -> T:
        return request.read(self._call(request.build, request.timeout))

    def _ask(self, request: _Request[T]) -> Asked[T]:
        build, timeout = request.build, request.timeout
        check_sendable(build(0))
        io, ends = self._session.io_thread(timeout), self._ends(timeout)
        asked = Asked(io, request.read, self._session.timeout if timeout is None else timeout)
        under_way = io.asked
        while len(under_way) >= ASKED_MAX:
            _wait_for(io, under_way[0], _until(ends))
            while under_way and under_way[0].done:
                with suppress(IndexError):  # another thread has removed it
                    under_way.popleft()
        under_way.append(asked)
        io.submit(io.core.request, asked, build)
        return asked

    def _ends(self, timeout: float | None) -> float:
        return time.monotonic() + (self._session.timeout if timeout is None else timeout)

    def _check_value(self, value: bytes, timeout: float | None) -> None:
        if not isinstance(value, bytes):
            raise InvalidArgument(f"value is of type {type(value).__name__}; it must be bytes")
        limit = self._session.io_thread(timeout).core.body_bytes_max
        if limit is not None and len(value) > limit:
            raise ContentTooLarge(f"value has {len(value)} bytes, the limit is {limit}")


def _wait_for(io: IoThread, call: Call, timeout: float) -> None:
    """Wait until the call is done, with a value or an error."""
    if call.done:
        return
    waiter = io.platform.waiter()
    call.waiters.append(waiter)
    if not (call.is_done() or waiter.wait(timeout) or call.is_done()):
        text = f"{ASKED_MAX} operations are still waiting for an answer, so this one was not sent"
        raise DeadlineExceeded(f"{text} within {timeout:g} s")


def _until(ends: float) -> float:
    return max(0.0, ends - time.monotonic())


def _size(size: int | None) -> int:
    if size is None:
        return 0
    check_number("size", size, 1, SIZE_MAX)
    return size
