"""The threads in which async tasks make blocking calls.

Each run has an executor of its own, as under `asyncio.run`, so no call waits for another task's.
The executors borrow their threads from the process, because a new thread would have to open its
connections again. They are daemon threads, so a stuck call does not keep the process from exiting.
"""

import os
import threading
from collections import deque
from collections.abc import Callable
from concurrent.futures import Executor, Future
from functools import partial
from queue import Empty, SimpleQueue
from typing import Any, Final

from broker.system.background import daemon_thread
from broker.system.native_threads import after_fork
from kombu_transport.runtime.thread_parents import forget_parent
from kombu_transport.runtime.thread_state import renewed_connections

THREADS_MAX: Final = min(32, (os.process_cpu_count() or 1) + 4)
"""Maximum number of a run's concurrent calls, as in asyncio. Further ones wait for a thread."""

IDLE_S: Final = 10.0
"""Time after which a thread that no executor has borrowed exits."""

type _Inbox = SimpleQueue[Callable[[], None]]

_idle: Final[list[_Inbox]] = []
after_fork(_idle.clear)


def start_without_waiting(thread: threading.Thread, /) -> None:
    """Start a thread from the loop, which would otherwise wait until that thread has had the GIL.

    While any thread computes, that takes several switch intervals, or seconds for a whole burst.
    """
    vars(thread)["_started"].wait = lambda: True
    threading.Thread.start(thread)


def _borrow_thread(job: Callable[[], None]) -> None:
    try:
        inbox = _idle.pop()
    except IndexError:
        inbox = SimpleQueue()
        start_without_waiting(daemon_thread(partial(_run_jobs, inbox), "raftmq-async-calls"))
    inbox.put(job)


def _run_jobs(inbox: _Inbox) -> None:
    with renewed_connections(reuse=False):
        while True:
            forget_parent()
            try:
                inbox.get(timeout=IDLE_S)()
            except Empty:
                try:
                    _idle.remove(inbox)
                except ValueError:  # it has just been borrowed
                    continue
                return
            _idle.append(inbox)


class BorrowingExecutor(Executor):
    """Keeps its threads until `release`, so that consecutive calls run in the same one."""

    def __init__(self, threads_max: int = THREADS_MAX, *, keeps_threads: bool = True) -> None:
        self._threads_max, self._keeps_threads = threads_max, keeps_threads
        self._queue: deque[tuple[Future[Any], Callable[[], Any]]] = deque()
        self._threads = self._unfinished = 0
        self._changed = threading.Condition()

    def submit[T](self, call: Callable[..., T], /, *args: Any, **options: Any) -> Future[T]:
        future: Future[T] = Future()
        with self._changed:
            if self._threads <= self._unfinished and self._threads < self._threads_max:
                _borrow_thread(self._serve)
                self._threads += 1
            self._unfinished += 1
            self._queue.append((future, partial(call, *args, **options)))
            self._changed.notify()
        return future

    def release(self) -> None:
        """Return each thread to the process as soon as it has no call to run."""
        with self._changed:
            self._keeps_threads = False
            self._changed.notify_all()

    def _serve(self) -> None:
        while self._serve_next():
            pass

    def _serve_next(self) -> bool:
        with self._changed:
            self._changed.wait_for(lambda: self._queue or not self._keeps_threads)
            if not self._queue:
                self._threads -= 1
                return False
            future, call = self._queue.popleft()
        report = None
        if future.set_running_or_notify_cancel():
            try:
                report = partial(future.set_result, call())
            except BaseException as error:  # noqa: BLE001  the coroutine handles it
                report = partial(future.set_exception, error)
        with self._changed:  # first, so that the coroutine's next call finds this thread free
            self._unfinished -= 1
        if report is not None:
            report()
        report = None  # an error's traceback refers to this frame
        return True
