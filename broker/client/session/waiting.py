"""Lets callers wait for the I/O thread: as threads, or as greenlets of gevent and eventlet.

The I/O thread of a client is always a real thread. A caller that waits for it is either a real
thread too, or a greenlet, which must not block the other greenlets of its thread. The client
decides this when it is created: callers are greenlets if gevent or eventlet has patched
`threading`.
"""

from __future__ import annotations

import os
import threading
from collections import deque
from collections.abc import Callable
from contextlib import AbstractContextManager
from typing import Any, Protocol
from weakref import WeakKeyDictionary

from broker.client.session.wake_signal import WakeSignal
from broker.system.native_threads import green_library, reentrant_lock, start_thread

HUB_S = 3600.0
"""A hub without a timer gives up, because it does not know that a thread may still wake a greenlet.
So greenlets that wait without a limit wake up after this time, and wait again."""


class GeventWaiter:
    """Lets a gevent greenlet wait until another thread calls `set`, through the hub's loop."""

    __slots__ = ("_event", "_loop")

    def __init__(self) -> None:
        from gevent import get_hub  # type: ignore[import-untyped]
        from gevent.event import Event  # type: ignore[import-untyped]

        self._event: Any = Event()
        self._loop: Any = get_hub().loop

    def set(self) -> None:
        self._loop.run_callback_threadsafe(self._event.set)

    def wait(self, timeout: float | None) -> bool:
        if timeout is not None:
            return bool(self._event.wait(timeout))
        while not self._event.wait(HUB_S):
            pass
        return True


class EventletWaiter:
    """Lets an eventlet greenlet wait until another thread calls `set`."""

    __slots__ = ("_calls", "_event")

    def __init__(self) -> None:
        from eventlet.event import Event  # type: ignore[import-untyped]

        self._event: Any = Event()
        self._calls = eventlet_calls()

    def set(self) -> None:
        self._calls.add(self._send)

    def wait(self, timeout: float | None) -> bool:
        if not self._event.ready():
            self._event.wait(None if timeout is None else max(0.0, timeout))
        return bool(self._event.ready())

    def _send(self) -> None:
        if not self._event.ready():
            self._event.send(True)


class _EventletCalls:
    """Functions that other threads want to run in an eventlet hub.

    The hub is that of the thread that created this object.
    """

    def __init__(self, hub: Any) -> None:
        self.pid = os.getpid()
        self._due: deque[Callable[[], object]] = deque()
        self._wake = WakeSignal()
        hub.add(hub.READ, self._wake.fd, self._run, lambda _: None, lambda: None)

    def add(self, run: Callable[[], object]) -> None:
        """Let the hub call `run`. Any thread may call this method. `run` must not raise."""
        self._due.append(run)
        self._wake.set()

    def _run(self, _: int) -> None:
        if self.pid != os.getpid():
            return  # this is a forked child, and the descriptor belongs to the parent
        self._wake.clear()
        while self._due:
            self._due.popleft()()


_eventlet_calls: WeakKeyDictionary[Any, _EventletCalls] = WeakKeyDictionary()


def eventlet_calls() -> _EventletCalls:
    """The `_EventletCalls` of this thread's hub, created if there is none."""
    from eventlet.hubs import get_hub  # type: ignore[import-untyped]

    hub = get_hub()
    calls = _eventlet_calls.get(hub)
    if calls is None or calls.pid != os.getpid():
        calls = _eventlet_calls[hub] = _EventletCalls(hub)
    return calls


def green_caller(library: str) -> Callable[[Callable[[], None]], None]:
    """A function with which any thread can run functions as greenlets in the present thread."""
    if library == "gevent":
        from gevent import get_hub, spawn

        loop: Any = get_hub().loop
        return lambda run: loop.run_callback_threadsafe(spawn, run)
    from eventlet import spawn as begin  # type: ignore[import-untyped]

    calls = eventlet_calls()
    return lambda run: calls.add(lambda: begin(run))


class Waiter(Protocol):
    """A one-time event: one caller creates it and waits, and another thread sets it."""

    def set(self) -> None: ...

    def wait(self, timeout: float | None) -> bool:
        """Wait until the event is set; False: `timeout` seconds have passed first."""


class ThreadWaiter:
    """The `Waiter` of real threads.

    It is a lock that is acquired at creation, at a third of the cost of a `threading.Event`.
    """

    __slots__ = ("_lock",)

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._lock.acquire()

    def set(self) -> None:
        self._lock.release()

    def wait(self, timeout: float | None) -> bool:
        if timeout is None:
            return self._lock.acquire()
        return self._lock.acquire(timeout=max(0.0, min(timeout, threading.TIMEOUT_MAX)))


class Platform:
    """Creates waiters and threads that fit this process: with gevent, with eventlet, or neither."""

    def __init__(self) -> None:
        self._library = green_library()
        self.green = self._library != ""
        self.waiter: Callable[[], Waiter] = _WAITERS[self._library]

    def start(self, run: Callable[[], None], name: str) -> None:
        """Call `run` in a real thread that does not keep the process alive."""
        start_thread(run, name)

    def native_lock(self) -> AbstractContextManager[Any]:
        """A reentrant lock of real threads, for code that never switches greenlets while locked."""
        return reentrant_lock()

    def caller(self, name: str) -> Callable[[Callable[[], None]], None]:
        """A function that starts other functions, which may block, and does not wait for them.

        Each function runs in a thread of its own, or in a greenlet of the present thread.
        """
        if self.green:
            return green_caller(self._library)
        return lambda run: threading.Thread(target=run, name=name, daemon=True).start()


_WAITERS: dict[str, Callable[[], Waiter]] = {
    "": ThreadWaiter,
    "gevent": GeventWaiter,
    "eventlet": EventletWaiter,
}
