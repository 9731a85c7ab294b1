"""Push notifications for the result store, so that applications do not have to poll.

`Watcher` is the public API. `Watches` is the session component that implements the protocol.

The session sends `WatchResults` for each added key. The response contains the current values, and
later values arrive in `Stored` messages. After a leader change, a lost frame or a reconnect, the
session sends `WatchResults` again to catch up.

A value may arrive both in the response and in a `Stored` message, in either order. Value ids are
increasing, so the session drops any value that is not newer than the last one it reported. In a
response, a counter carries the current id rather than that of its last update, so the same count
may be reported twice.
"""

from collections import deque
from collections.abc import Iterable
from contextlib import suppress
from dataclasses import dataclass, field
from typing import Any, Protocol
from weakref import WeakSet

from broker import protocol as p
from broker.client.session.checks import (
    checked_keys,
    chunked,
)
from broker.client.session.core import MessageHandlers, SessionComponent
from broker.client.session.io_thread import IoThread, Mailbox, raise_copy
from broker.client.session.sender import Sender
from broker.errors import RaftMQError

KEYS_PER_OPERATION = 1_000


class Listener(Protocol):
    """Interface for receiving the new values of watched keys and the errors of rejected watches."""

    def on_value(self, key: str, value: bytes) -> None: ...

    def on_rejected(self, error: RaftMQError) -> None: ...


@dataclass(slots=True, eq=False)
class _WatchedKey:
    """State of a key that has at least one listener."""

    key: str
    listeners: dict[Listener, None] = field(default_factory=dict)
    seq: int = 0  #: sequence number of the pending `WatchResults`, or 0
    shard: int = -1  #: the key's shard, taken from the response
    id: int = 0  #: id of the last reported value
    missed: tuple[int, ...] = ()
    """Shards whose messages may have been lost since the pending `WatchResults` was sent."""


class Watches(SessionComponent):
    """Session component that watches result keys and dispatches new values to listeners."""

    def __init__(self, sender: Sender) -> None:
        self.mail: WeakSet[Mailbox[Any]] = WeakSet()  #: one per watcher of the session
        self._sender = sender
        self._watched: dict[str, _WatchedKey] = {}
        self._wanted: dict[str, None] = {}  #: keys to watch, sent at the end of the iteration
        self._unwanted: dict[str, None] = {}
        self._terms: dict[int, int] = {}

    def __len__(self) -> int:
        return len(self._watched)

    # --- application calls ----------------------------------------------------------------

    def add(self, listener: Listener, keys: Iterable[str]) -> None:
        """Subscribe a listener to keys, and report their current values to all listeners."""
        for key in keys:
            watched = self._watched.get(key)
            if watched is None:
                watched = self._watched[key] = _WatchedKey(key)
            watched.listeners[listener] = None
            watched.id = 0
            self._unwanted.pop(key, None)
            self._wanted[key] = None

    def discard(self, listener: Listener, keys: Iterable[str]) -> None:
        """Unsubscribe a listener from the given keys."""
        for key in keys:
            watched = self._watched.get(key)
            if watched is None or watched.listeners.pop(listener, self) is self:
                continue
            if not watched.listeners:
                del self._watched[key]
                self._wanted.pop(key, None)
                self._unwanted[key] = None

    def remove_listener(self, listener: Listener) -> None:
        """Unsubscribe a listener from all of its keys."""
        self.discard(
            listener, [k for k, each in self._watched.items() if listener in each.listeners]
        )

    # --- broker messages ------------------------------------------------------------------

    def on_stored(self, answer: p.Stored) -> None:
        """Handle a notification that a key has a new value."""
        watched = self._watched.get(answer.key)
        if watched is None:
            self._unwanted[answer.key] = (
                None  # a resent `WatchResults` arrived after `UnwatchResults`
            )
        else:
            self._notify_listeners(watched, answer.id, answer.value)

    def _on_watch_response(self, seq: int, keys: tuple[str, ...], value: Any) -> None:
        """Handle the response to `WatchResults`, which has each key's shard and current value."""
        for key, (shard, term, id, current) in zip(keys, value, strict=True):
            watched = self._watched.get(key)
            if watched is None or watched.seq != seq:
                continue
            watched.seq, watched.shard = 0, shard
            if isinstance(current, bytes):
                self._notify_listeners(watched, id, current)
            if (
                shard in watched.missed
                or term < self._terms.get(shard, 0)
                or not isinstance(current, bytes | None)
            ):
                self._wanted[key] = None

    def _on_watch_rejected(self, seq: int, keys: tuple[str, ...], error: RaftMQError) -> None:
        """Handle a rejected `WatchResults` by dropping its keys and notifying their listeners."""
        failed: dict[Listener, None] = {}
        for key in keys:
            watched = self._watched.get(key)
            if watched is not None and watched.seq == seq:
                del self._watched[key]
                self._unwanted[key] = None
                failed.update(watched.listeners)
        for listener in failed:
            listener.on_rejected(error)

    def on_resync(self, shard: int, term: int) -> None:
        """Watch a shard's keys again after a leader change or possible message loss."""
        self._terms[shard] = max(term, self._terms.get(shard, 0))
        for key, watched in self._watched.items():
            if watched.seq:
                watched.missed += (shard,)
            elif watched.shard == shard:
                self._wanted[key] = None

    def resumed(self, *, moved: bool = False) -> None:
        """Watch all keys again after a reconnect."""
        self._wanted.update(dict.fromkeys(self._watched))

    def message_handlers(self) -> MessageHandlers:
        return {p.Stored: self.on_stored}

    def ended(self) -> None:
        for mail in list(self.mail):
            mail.wake()

    def finish_turn(self, in_service: bool) -> None:
        """Send the subscription changes made during this loop iteration."""
        if self._unwanted:
            keys, self._unwanted = self._unwanted, {}
            for some in chunked(keys, KEYS_PER_OPERATION):
                self._sender.send(lambda seq, some=some: p.UnwatchResults(seq, some))  # type: ignore[misc]
        if self._wanted:
            keys, self._wanted = self._wanted, {}
            for some in chunked(keys, KEYS_PER_OPERATION):
                self._watch(some)

    def _watch(self, keys: tuple[str, ...]) -> None:
        seq = self._sender.send(
            lambda seq: p.WatchResults(seq, keys),
            lambda value: self._on_watch_response(seq, keys, value),
            lambda error: self._on_watch_rejected(seq, keys, error),
        )
        for key in keys:
            self._watched[key].seq, self._watched[key].missed = seq, ()

    def _notify_listeners(self, watched: _WatchedKey, id: int, value: bytes) -> None:
        if id <= watched.id:
            return
        watched.id = id
        for listener in watched.listeners:
            listener.on_value(watched.key, value)


class _WatcherMailbox(Mailbox[tuple[str, bytes]]):
    """A watcher's queue of values and errors, filled by the I/O thread."""

    def __init__(self) -> None:
        super().__init__()
        self.events: deque[tuple[str, bytes]] = deque()
        self.errors: deque[RaftMQError] = deque()

    def on_value(self, key: str, value: bytes) -> None:
        """Enqueue a new value and wake waiting callers."""
        self.events.append((key, value))
        self.wake()

    def on_rejected(self, error: RaftMQError) -> None:
        """Enqueue the error for a rejected watch request and wake waiting callers."""
        self.errors.append(error)
        self.wake()

    def is_empty(self) -> bool:
        return not self.events and not self.errors

    def take(self, io: IoThread) -> tuple[str, bytes] | None:
        with suppress(IndexError):
            return self.events.popleft()
        io.check()
        with suppress(IndexError):
            raise_copy(self.errors.popleft())
        return None


class Watcher:
    """Subscription that reports the current value of each watched key and later updates.

    Create it with `Results.watcher`. It is safe to share between threads or greenlets.

    No value is lost during a failover or reconnect, but a value may be reported twice, and rapid
    updates to a key may be coalesced into the last one. A watcher stops working when the client's
    session ends, and in a forked child. `next` then raises an error, and you must create a new
    watcher.
    """

    def __init__(self, io: IoThread) -> None:
        self._io = io
        self._mail = _WatcherMailbox()
        self._watches = io.part(Watches)
        self._watches.mail.add(self._mail)

    def add(self, keys: Iterable[str]) -> None:
        """Start watching keys, without blocking. Adding a key again reports its value again."""
        names = tuple(checked_keys(keys))
        io = self._io
        io.check()
        io.submit(self._watches.add, self._mail, names)

    def discard(self, keys: Iterable[str]) -> None:
        """Stop watching keys. Values that were already received remain queued.

        This method never blocks or raises, so it is safe to call from a finalizer. The request is
        not urgent and is batched with the client's next messages.
        """
        io = self._io
        if io.error is None:
            io.submit_later(self._watches.discard, self._mail, tuple(keys))

    def close(self) -> None:
        """Stop watching all keys. This also happens when the watcher is garbage-collected."""
        io = self._io
        if io.error is None:
            io.submit(self._watches.remove_listener, self._mail)

    def __del__(self) -> None:
        if hasattr(self, "_mail"):
            self.close()

    def next(self, timeout: float | None) -> tuple[str, bytes] | None:
        """Return the next (key, value) pair, or None on timeout.

        If the client has failed, raise the error that caused the failure.

        Args:
            timeout: Seconds to wait. 0 returns immediately and None waits indefinitely.

        Raises:
            Refused: The broker rejected an earlier `add`, for example with `ResourceExhausted` if
                too many keys are watched. The error is raised once, and the rejected keys are not
                watched.
        """
        return self._mail.next(self._io, timeout)
