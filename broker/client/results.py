"""Client API of the result store, which holds key-value pairs, counters and chords.

    client.results.put(key, b"...", ttl=3600.0, final=True)
    client.results.get(key)

Use a `Watcher` to be notified of new values instead of polling:

    watcher = client.results.watcher()
    watcher.add([key])
    while (event := watcher.next(timeout=1.0)) is not None:
        key, value = event

Keys are scoped to the client's virtual host. A time to live (`ttl`) is in seconds, and 0 means no
expiry. Removal of an expired value may lag by up to 1/64 of its time to live, but at most 66 s.
"""

import time
from collections.abc import Callable, Iterable
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from typing import Any, NamedTuple

from broker import protocol as p
from broker.client.result_watches import KEYS_PER_OPERATION, Watcher
from broker.client.session.calls import Call
from broker.client.session.checks import (
    check_key,
    check_number,
    check_sendable,
    checked_keys,
    chunked,
    signature_of,
    ttl_in_ms,
)
from broker.client.session.io_thread import IoThread
from broker.client.session.sender import Build
from broker.client.session.session import Session
from broker.errors import ContentTooLarge, DeadlineExceeded, InvalidArgument

NUMBER_MAX = (1 << 63) - 1
SIZE_MAX = 1 << 50
PENDING_REQUESTS_MAX = 1_000
"""Maximum number of pending `*_nowait` operations per session.

Further calls block until the oldest operation completes.
"""
WRITES_PER_BATCH = 256
"""Maximum number of unconfirmed writes of a bulk call, which a node may handle in one iteration."""


class Asked[T](Call):
    """Future for the result of a `*_nowait` operation."""

    __slots__ = ("_io", "_read", "_timeout")

    def __init__(self, io: IoThread, read: Callable[[Any], T], timeout: float) -> None:
        super().__init__()
        self._io, self._read, self._timeout = io, read, timeout

    def wait(self, timeout: float | None = None) -> T:
        """Wait for the operation and return its result, or raise its error.

        Args:
            timeout: Seconds to wait. Defaults to the timeout of the original call.

        Raises:
            DeadlineExceeded: The timeout expired. The operation is not canceled.
        """
        return self._read(
            self._io.wait(self, self._timeout if timeout is None else max(0.0, timeout))
        )

    @property
    def answer(self) -> T:
        """The result. Valid only once the operation has completed successfully."""
        return self._read(self.value)


@dataclass(slots=True)
class _Request[T]:
    """A validated request, shared by the blocking and `*_nowait` variants of a method."""

    build: Build
    read: Callable[[Any], T]
    """Converts the broker's response to the method's return value."""
    timeout: float | None


class ChordProgress(NamedTuple):
    """Progress of a chord, and whether the caller is responsible for completing it."""

    #: number of distinct parts received
    count: int  # type: ignore[assignment]  # hides tuple.count, which is not needed here
    size: int | None  #: total number of parts, or None if not yet known
    claimed: bool  #: the caller, and no other while its session lasts, must complete the chord
    ended: bool = False  #: a caller has consumed the values and called `chord_end`


class Results:
    """Reads, writes and watches values in the result store. Available as `Client.results`.

    Every method may raise the errors documented on `Client`. `timeout` is in seconds, and None
    selects the client's default. After a timeout, the operation may or may not have been applied.
    """

    def __init__(self, session: Session) -> None:
        self._session, self._call = session, session.call

    # --- values ---------------------------------------------------------------------------

    def _put_request(
        self,
        key: str,
        value: bytes,
        *,
        ttl: float = 0.0,
        final: bool = False,
        unless_final: bool = True,
        timeout: float | None = None,
        _after: Asked[Any] | None = None,  # an earlier write of this session; see `PutResult`
        _fencing: tuple[int, int, int] = (0, 0, 0),  # the message, token and fence
    ) -> _Request[bool]:
        check_key("key", key)
        self._check_value(value, timeout)
        fields = key, value, ttl_in_ms(ttl), bool(final), bool(unless_final)
        if _after is not None and (_after.done or _after._io is not self._session.io_thread()):
            _after = None
        return _Request(
            lambda seq: p.PutResult(seq, *fields, 0 if _after is None else _after.seq, *_fencing),
            bool,
            timeout,
        )

    @signature_of(_put_request)
    def put(self, *args: Any, **options: Any) -> bool:
        """Store a value durably on a majority of replicas.

        Args:
            key: The key.
            value: The value.
            ttl: Time to live in seconds, or 0 for no expiry.
            final: Mark the value as final, which protects it from later writes.
            unless_final: Pass False to overwrite a final value as well.

        Returns:
            True if the value was stored, or False if an existing final value was kept.

        Raises:
            ContentTooLarge: The value exceeds the cluster's `body_bytes_max`.
            ResourceExhausted: The store is full.
        """
        return self._execute(self._put_request(*args, **options))

    @signature_of(_put_request)
    def put_nowait(self, *args: Any, **options: Any) -> Asked[bool]:
        """Start a `put` and return a future for its result.

        This blocks only while `PENDING_REQUESTS_MAX` such operations are pending. Operations may
        complete out of order.
        """
        return self._submit(self._put_request(*args, **options))

    def get(self, key: str, *, timeout: float | None = None) -> bytes | None:
        """Return the latest value of a key, or None if it is missing or expired."""
        return self.get_many((key,), timeout=timeout)[0]

    def get_many(self, keys: Iterable[str], *, timeout: float | None = None) -> list[bytes | None]:
        """Return the values of `keys` in order, with None for each missing key.

        The read is not atomic: each value was current at some point during the call.
        """
        asked = checked_keys(keys)
        ends = self._deadline(timeout)
        values: list[bytes | None] = [None] * len(asked)
        left = list(range(len(asked)))
        while left:
            some, left = left[:KEYS_PER_OPERATION], left[KEYS_PER_OPERATION:]
            names = tuple(asked[at] for at in some)
            answer = self._call(
                lambda seq, names=names: p.GetResults(seq, names),  # type: ignore[misc]
                _seconds_until(ends),
            )
            later = []
            for at, value in zip(some, answer, strict=True):
                if value is None or isinstance(value, bytes):
                    values[at] = value
                else:
                    later.append(at)  # did not fit in the response
            left = later + left
        return values

    def delete(self, key: str, *, timeout: float | None = None) -> bool:
        """Delete a key, even if its value is final. Return whether the key existed."""
        check_key("key", key)
        return bool(self._call(lambda seq: p.DeleteResult(seq, key), timeout))

    def _delete_many(self, keys: Iterable[str]) -> None:
        """Delete keys, waiting once per batch. After an error, any of them may remain."""
        for batch in chunked(checked_keys(keys), WRITES_PER_BATCH):
            requests = (_Request(partial(p.DeleteResult, key=key), bool, None) for key in batch)
            for deletion in [self._submit(request) for request in requests]:
                deletion.wait()

    def erase_nowait(self, key: str) -> Asked[bool]:
        """Start a `delete` that is part of an erasure, and return a future for its result."""
        check_key("key", key)
        return self._submit(_Request(lambda seq: p.DeleteResult(seq, key, True), bool, None))

    def increment(
        self, key: str, by: int = 1, *, ttl: float = 0.0, timeout: float | None = None
    ) -> int:
        """Add `by` to a counter, which starts at 0, and return the new value.

        Like every operation, the increment is applied once even if the client has to resend it.
        `get` returns a counter as decimal digits. A `ttl` of 0 keeps the current time to live.

        Raises:
            PreconditionFailed: The key holds a value that is not a counter.
        """
        check_key("key", key)
        check_number("by", by, -NUMBER_MAX, NUMBER_MAX)
        ttl_ms = ttl_in_ms(ttl)
        return int(self._call(lambda seq: p.IncrementResult(seq, key, by, ttl_ms), timeout))

    def expire(self, key: str, ttl: float, *, timeout: float | None = None) -> bool:
        """Set a key to expire in `ttl` seconds (0 for never), and return whether it exists."""
        check_key("key", key)
        ttl_ms = ttl_in_ms(ttl)
        return bool(self._call(lambda seq: p.ExpireResult(seq, key, ttl_ms), timeout))

    def watcher(self) -> Watcher:
        """Return a new `Watcher`, which reports values as they are stored."""
        return Watcher(self._session.io_thread())

    # --- chords ---------------------------------------------------------------------------

    def chord_start(
        self, group: str, size: int | None = None, ttl: float = 0.0, *, timeout: float | None = None
    ) -> ChordProgress:
        """Start a chord or set its number of parts, and return its progress.

        Parts may arrive before the chord is started, in which case this call may receive the claim
        (see `chord_part`). Starting a chord that has ended restarts it. `ttl` applies to the whole
        chord and counts from now.

        Raises:
            PreconditionFailed: The chord already has a different size.
        """
        check_key("group", group)
        count = _checked_size(size)
        ttl_ms = ttl_in_ms(ttl)
        answer = self._call(lambda seq: p.StartChord(seq, group, count, ttl_ms), timeout)
        return ChordProgress(*answer)

    def _chord_part_request(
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
        count, ttl_ms = _checked_size(size), ttl_in_ms(ttl)
        return _Request(
            lambda seq: p.AddChordPart(seq, group, part, value, place, count, ttl_ms),
            ChordProgress._make,
            timeout,
        )

    @signature_of(_chord_part_request)
    def chord_part(self, *args: Any, **options: Any) -> ChordProgress:
        """Add a part to a chord and return the chord's progress.

        This is idempotent: each part name counts once, and its first value is kept.

        When all parts have arrived, exactly one caller receives the claim (`claimed` is true). That
        caller must read `chord_values`, and call `chord_end` once its own result is durable. The
        claim is tied to the caller's part: adding the same part again returns `claimed` again, but
        adding another part does not. If the caller's session ends before `chord_end`, the claim
        passes to the next caller that resubmits its part, which happens when a task is redelivered.
        """
        return self._execute(self._chord_part_request(*args, **options))

    @signature_of(_chord_part_request)
    def chord_part_nowait(self, *args: Any, **options: Any) -> Asked[ChordProgress]:
        """Start a `chord_part` call and return a future for its result. See `put_nowait`."""
        return self._submit(self._chord_part_request(*args, **options))

    def chord_grow(
        self, group: str, part: str, ttl: float = 0.0, *, timeout: float | None = None
    ) -> ChordProgress:
        """Increase a chord's expected number of parts by one, even if its size is not yet set.

        `part` is an idempotency key: repeated calls with the same value increase the number only
        once. It need not match the name under which the additional part is added.
        """
        check_key("group", group)
        check_key("part", part)
        ttl_ms = ttl_in_ms(ttl)
        answer = self._call(lambda seq: p.GrowChord(seq, group, part, ttl_ms), timeout)
        return ChordProgress(*answer)

    def chord_values(self, group: str, *, timeout: float | None = None) -> list[bytes]:
        """Return the values of a chord's parts, ordered by index and then by arrival.

        The list is empty if the chord has ended.
        """
        check_key("group", group)
        ends = self._deadline(timeout)
        values: list[bytes] = []
        start: int | None = 0
        while start is not None:
            some, start = self._call(
                lambda seq, start=start: p.GetChordValues(seq, group, start),  # type: ignore[misc]
                _seconds_until(ends),
            )
            values += some
        return values

    def chord_progress(self, group: str, *, timeout: float | None = None) -> ChordProgress | None:
        """Return a chord's progress without modifying or claiming it.

        Return None if the chord does not exist.
        """
        check_key("group", group)
        answer = self._call(lambda seq: p.GetChordValues(seq, group, SIZE_MAX, True), timeout)
        return ChordProgress(*answer[2]) if answer[2] else None

    def chord_end(self, group: str, *, timeout: float | None = None) -> None:
        """End a chord whose values are no longer needed. Parts added later are ignored.

        Raises:
            PreconditionFailed: Another session holds the claim.
        """
        check_key("group", group)
        self._call(lambda seq: p.EndChord(seq, group), timeout)

    # --- sending and waiting --------------------------------------------------------------

    def wait_until_sent(self) -> None:
        """Block until all earlier `*_nowait` operations have been sent to a node.

        From then on, a crash of this process does not cancel them. If the client has failed, raise
        the error that caused the failure.
        """
        self._session.io_thread().wait_until_sent()

    def _execute[T](self, request: _Request[T]) -> T:
        return request.read(self._call(request.build, request.timeout))

    def _submit[T](self, request: _Request[T]) -> Asked[T]:
        build, timeout = request.build, request.timeout
        check_sendable(build(0))
        io, ends = self._session.io_thread(timeout), self._deadline(timeout)
        asked = Asked(io, request.read, self._session.timeout if timeout is None else timeout)
        under_way = io.asked
        while len(under_way) >= PENDING_REQUESTS_MAX:
            _wait_for(io, under_way[0], _seconds_until(ends))
            while under_way and under_way[0].done:
                with suppress(IndexError):  # another thread removed it first
                    under_way.popleft()
        io.submit(io.core.request, asked, build)
        under_way.append(asked)  # only now, or a signal could leave a call that never completes
        return asked

    def _deadline(self, timeout: float | None) -> float:
        return time.monotonic() + (self._session.timeout if timeout is None else timeout)

    def _check_value(self, value: bytes, timeout: float | None) -> None:
        if not isinstance(value, bytes):
            raise InvalidArgument(f"value is of type {type(value).__name__}; it must be bytes")
        limit = self._session.io_thread(timeout).core.body_bytes_max
        if limit is not None and len(value) > limit:
            text = f"value has {len(value)} bytes; the limit is {limit}"
            raise ContentTooLarge(f"{text} (--body-bytes-max)")


def _wait_for(io: IoThread, call: Call, timeout: float) -> None:
    """Block until the call succeeds or fails. Raise `DeadlineExceeded` on timeout."""
    if call.done:
        return
    waiter = io.platform.waiter()
    call.waiters.append(waiter)
    if not (call.is_done() or waiter.wait(timeout) or call.is_done()):
        text = f"{PENDING_REQUESTS_MAX} operations are still pending, so this one could not be sent"
        raise DeadlineExceeded(f"{text} within {timeout:g} s")


def _seconds_until(ends: float) -> float:
    return max(0.0, ends - time.monotonic())


def _checked_size(size: int | None) -> int:
    if size is None:
        return 0
    check_number("size", size, 1, SIZE_MAX)
    return size
