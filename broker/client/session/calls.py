"""`Call`, a lock-free future that holds an operation's result or error.

`resolve` completes a call with a value, and `fail` completes it with an error. Only the first
outcome counts.

Only one thread completes calls, but any thread may read them. The completing thread writes the
result, sets `done` and then wakes the waiters. A waiting thread registers itself as a waiter and
then reads `done`, so it either sees the result or is woken.
"""

from typing import Any, Protocol

from broker.client.session.wake_signal import WakeSignal, close_all
from broker.errors import RaftMQError


class CallWaiter(Protocol):
    """A waiter on a `Call`. Its `set` method is invoked once, when the call completes."""

    def set(self) -> None: ...


WINDOW = 1_000
WINDOW_BYTES = 64 << 20


class PublishGroup:
    """Tracks a pipeline's unconfirmed publishes and its first error.

    Only the I/O thread modifies it, but any thread may read it.
    """

    __slots__ = ("error", "unconfirmed", "unconfirmed_bytes", "window", "window_bytes")

    def __init__(self, window: int = WINDOW, window_bytes: int = WINDOW_BYTES) -> None:
        """Limit unconfirmed publishes to `window` messages and about `window_bytes` bytes."""
        self.window, self.window_bytes = window, window_bytes
        self.unconfirmed = 0
        self.unconfirmed_bytes = 0
        self.error: RaftMQError | None = None


class Call:
    """Future for an operation requested by the application."""

    __slots__ = ("done", "error", "group", "seq", "value", "waiters")

    def __init__(self, group: PublishGroup | None = None) -> None:
        self.done = False
        self.error: RaftMQError | None = None
        self.group = group
        self.seq = 0  #: the sequence number of its operation, once it has one
        self.value: Any = None
        self.waiters: list[CallWaiter] = []

    def is_done(self) -> bool:
        """Return `done`, which another thread may have set since it was last read."""
        return self.done

    def resolve(self, value: Any = None) -> None:
        if self.done:
            return
        self.value = value
        self.done = True
        while self.waiters:
            self.waiters.pop().set()

    def fail(self, error: RaftMQError) -> None:
        if self.done:
            return
        self.error = error
        group = self.group
        if group is not None and group.error is None:
            group.error = error
        self.done = True
        while self.waiters:
            self.waiters.pop().set()


class Barrier:
    """Resolves a call once all of a set of other calls have completed."""

    __slots__ = ("_call", "_left")

    def __init__(self, call: Call, calls: list[Call]) -> None:
        """Resolve `call` after all `calls`. Must run in the thread that completes calls."""
        under_way = [each for each in calls if not each.done]
        self._call = call
        self._left = len(under_way)
        for each in under_way:
            each.waiters.append(self)
        if not under_way:
            call.resolve()

    def set(self) -> None:
        self._left -= 1
        if not self._left:
            self._call.resolve()


class NoSignal(WakeSignal):
    """A `WakeSignal` that does nothing.

    It replaces the signal of a stopped I/O thread, so that the real file descriptor can be closed.
    """

    __slots__ = ()

    def __init__(self) -> None:
        self._close = close_all

    def set(self) -> None:
        pass
