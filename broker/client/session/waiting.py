"""Primitives that let threads and gevent or eventlet greenlets wait for the I/O thread.

A client's I/O thread is always a native thread. A caller is either a native thread or a greenlet,
which must not block the other greenlets in its thread. A new client assumes that its callers are
greenlets if gevent or eventlet has monkey-patched `threading`.
"""

import os
import threading
from collections import deque
from collections.abc import Callable
from contextlib import AbstractContextManager
from contextvars import ContextVar
from typing import Any, Protocol
from weakref import WeakKeyDictionary

from broker.client.session.wake_signal import WakeSignal
from broker.system.background import daemon_thread, reporting_failure
from broker.system.native_threads import green_library, reentrant_lock, start_thread

HUB_S = 3600.0
"""Interval, in seconds, of the timer that keeps gevent's hub alive during an indefinite wait.

A hub with no timers exits its loop, because it cannot detect that another thread will wake a
greenlet.
"""


class GeventWaiter:
    """`Waiter` for a gevent greenlet, woken from another thread through the hub's loop."""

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
    """`Waiter` for an eventlet greenlet, woken from another thread."""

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
    """Lets other threads schedule callbacks on the creating thread's eventlet hub."""

    def __init__(self, hub: Any) -> None:
        self.pid = os.getpid()
        self._due: deque[Callable[[], object]] = deque()
        self._wake = WakeSignal()
        hub.add(hub.READ, self._wake.fd, self._run, lambda _: None, lambda: None)

    def add(self, run: Callable[[], object]) -> None:
        """Schedule `run` on the hub, from any thread. `run` must not raise."""
        self._due.append(run)
        self._wake.set()

    def _run(self, _: int) -> None:
        if self.pid != os.getpid():
            return  # forked child: the descriptor belongs to the parent
        self._wake.clear()
        while self._due:
            self._due.popleft()()


_eventlet_calls: WeakKeyDictionary[Any, _EventletCalls] = WeakKeyDictionary()


def eventlet_calls() -> _EventletCalls:
    """Return the callback queue of this thread's eventlet hub, creating it if necessary."""
    from eventlet.hubs import get_hub  # type: ignore[import-untyped]

    hub = get_hub()
    calls = _eventlet_calls.get(hub)
    if calls is None or calls.pid != os.getpid():
        calls = _eventlet_calls[hub] = _EventletCalls(hub)
    return calls


def greenlet_spawner(
    library: str, name: str = "raftmq-greenlet"
) -> Callable[[Callable[[], None]], None]:
    """Return a thread-safe function that spawns a greenlet in the current thread."""
    reported = reporting_failure(name)  # unlike `supervised`, it lets SystemExit end the process
    if library == "gevent":
        from gevent import get_hub, spawn

        loop: Any = get_hub().loop
        return lambda run: loop.run_callback_threadsafe(spawn, reported(run))
    from eventlet import spawn as begin  # type: ignore[import-untyped]

    calls = eventlet_calls()
    return lambda run: calls.add(lambda: begin(reported(run)))


class Waiter(Protocol):
    """A one-shot event that one caller creates and waits on, and another thread sets."""

    def set(self) -> None: ...

    def wait(self, timeout: float | None) -> bool:
        """Block until the event is set. Return False if `timeout` seconds pass first."""


class ThreadWaiter:
    """`Waiter` for a native thread.

    It uses a pre-acquired lock, which costs a third as much as a `threading.Event`.
    """

    __slots__ = ("_lock",)

    def __init__(self, native_lock: Any = None) -> None:
        """`native_lock` is needed only if `threading` may be monkey-patched."""
        self._lock: threading.Lock = native_lock or threading.Lock()
        self._lock.acquire()

    def set(self) -> None:
        self._lock.release()

    def wait(self, timeout: float | None) -> bool:
        if timeout is None:
            return self._lock.acquire()
        return self._lock.acquire(timeout=max(0.0, min(timeout, threading.TIMEOUT_MAX)))


class Platform:
    """Factory for waiters, locks and threads that suit gevent, eventlet or plain threading."""

    def __init__(self) -> None:
        self._library = green_library()
        self.green = self._library != ""
        self.waiter: Callable[[], Waiter] = _WAITERS[self._library]

    def start(self, run: Callable[[], None], name: str) -> None:
        """Call `run` in a native daemon thread."""
        start_thread(run, name)

    def native_lock(self) -> AbstractContextManager[Any]:
        """Return a native reentrant lock. Its holder must not switch greenlets."""
        return reentrant_lock()

    def background_runner(self, name: str) -> Callable[[Callable[[], None]], None]:
        """Return a function that runs a possibly blocking callback in the background.

        Each callback gets its own thread, or a greenlet in the current thread.
        """
        if self.green:
            return greenlet_spawner(self._library, name)
        return lambda run: daemon_thread(run, name).start()


_WAITERS: dict[str, Callable[[], Waiter]] = {
    "": ThreadWaiter,
    "gevent": GeventWaiter,
    "eventlet": EventletWaiter,
}


TIME_LEFT: ContextVar[Callable[[], float] | None] = ContextVar("raftmq_time_left", default=None)
"""A function that replaces the timeouts of the requests in this context.

It returns the number of seconds to wait before it is called again, or 0 to stop waiting.
"""
