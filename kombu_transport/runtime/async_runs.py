"""Runs the coroutines of async tasks on one event loop per process, each for a thread that waits.

    task's thread                          loop's thread
    `AsyncRun.wait` submits the coroutine  every step runs as the waiting thread's task
    runs the coroutine's blocking calls    time limits cancel the coroutine
    returns its value, or raises its error

A run ends only when its coroutine and its blocking calls have ended. Whatever would stop the
waiting thread cancels the coroutine instead, and is raised once the coroutine has cleaned up.
"""

import _thread
import asyncio
import logging
import socket
import threading
import time
from collections.abc import Callable, Coroutine, Generator, Iterable
from concurrent import futures
from concurrent.futures import Executor, Future, ThreadPoolExecutor
from contextlib import nullcontext, suppress
from contextvars import ContextVar
from functools import partial
from queue import Empty, SimpleQueue
from typing import Any, ClassVar, Final, NamedTuple

from billiard.exceptions import SoftTimeLimitExceeded
from celery._state import get_current_worker_task
from celery.exceptions import Retry, TaskPredicate
from celery.utils.threads import get_ident

from broker.client.scopes import selected_tenant
from broker.system.native_threads import after_fork, start_thread, thread_ids
from kombu_transport.runtime.async_django import adopt_locals, forgetting_loop, send_queries_to
from kombu_transport.runtime.progress import OWN_THREAD
from kombu_transport.runtime.tenants import in_schema, is_left_over
from kombu_transport.runtime.thread_parents import forget_parent
from kombu_transport.runtime.thread_state import CallerState, renewed_connections

logger = logging.getLogger(__name__)

ASYNC_MARK: Final = "raftmq_is_async"
"""The attribute of a function that `async_task` has made. `functools.wraps` passes it on."""

EXIT_S: Final = 5.0
"""Time for which an exiting process waits for a coroutine's cleanup, and then for its resources."""

CURRENT_RUN: Final[ContextVar[AsyncRun | None]] = ContextVar("raftmq_async_run", default=None)

_IS_TERMINATED: Final = "raftmq_is_terminated"  #: a message property
_INTERRUPTS: Final = (SoftTimeLimitExceeded, SystemExit, KeyboardInterrupt)


class RunTerminated(BaseException):
    """Ends a run without an outcome, as killing its process would."""


class CoroutineStep(NamedTuple):
    """The stretch between two suspensions of a coroutine, during which no other one runs."""

    run: AsyncRun
    started_at: float


class Process:
    """The state of this process's loop."""

    loop: asyncio.AbstractEventLoop | None = None
    thread = 0
    greenlet: object = None  #: how Celery identifies that thread
    step: CoroutineStep | None = None
    runs: ClassVar[dict[int, AsyncRun]] = {}  #: by the `id` of a worker's message properties
    _lock = threading.Lock()
    _inherited: ClassVar[list[object]] = []


def _reset_after_fork() -> None:
    # Finalizing the parent's loop or runs would affect its sockets, and run its `finally` blocks.
    Process._inherited.append((Process.loop, Process.runs))
    Process.loop, Process.thread, Process.step, Process.runs = None, 0, None, {}
    Process._lock = threading.Lock()


after_fork(_reset_after_fork)


def _started_loop() -> asyncio.AbstractEventLoop:
    with Process._lock:
        if Process.loop is None:
            loop = asyncio.new_event_loop()
            loop.set_task_factory(_create_task)
            loop.set_default_executor(_CallersExecutor(thread_name_prefix="asyncio"))
            start_thread(partial(_run_loop, loop), "raftmq-async-tasks")
            Process.loop = loop
        return Process.loop


def _run_loop(loop: asyncio.AbstractEventLoop) -> None:
    Process.greenlet, Process.thread = get_ident(), thread_ids()[0]
    forget_parent()
    asyncio.set_event_loop(loop)
    while True:  # one task must not stop the loop of all others
        with suppress(SystemExit, KeyboardInterrupt):
            loop.run_forever()


def _stack_key() -> object:
    """Celery keeps its stacks per greenlet, but SQLAlchemy's greenlets are part of a step."""
    return Process.greenlet if _thread.get_ident() == Process.thread else get_ident()


def _create_task(loop: Any, coroutine: Any, **options: Any) -> asyncio.Task[Any]:
    context = options.get("context")
    run = CURRENT_RUN.get() if context is None else context.get(CURRENT_RUN)
    if run is not None and asyncio.iscoroutine(coroutine):
        coroutine = SteppedCoroutine(coroutine, run)
    return asyncio.Task(coroutine, loop=loop, **options)


class SteppedCoroutine(Coroutine[Any, Any, Any]):
    """A coroutine whose steps see the task of a run, for as long as that run lasts."""

    def __init__(self, coroutine: Any, run: AsyncRun) -> None:
        self._coroutine, self._run = coroutine, run

    def send(self, value: Any) -> Any:
        return self.step(self._coroutine.send, value)

    def throw(self, *error: Any) -> Any:
        return self.step(self._coroutine.throw, *error)

    def close(self) -> None:
        self._coroutine.close()

    def step(self, resume: Callable[..., Any], *args: Any) -> Any:
        if (caller := self._run.caller) is None:
            return resume(*args)
        outer, Process.step = Process.step, CoroutineStep(self._run, time.monotonic())
        try:
            with caller:
                return resume(*args)
        finally:
            Process.step = outer

    def __await__(self) -> Generator[Any, None, Any]:
        return self._coroutine.__await__()  # type: ignore[no-any-return]

    def __getattr__(self, name: str) -> Any:  # asyncio and AnyIO read `cr_frame` and the like
        return getattr(self._coroutine, name)


class _CallersExecutor(ThreadPoolExecutor):
    """The executor of `asyncio.to_thread`. Without its request, a task's retry would be lost."""

    def submit(self, call: Any, /, *args: Any, **options: Any) -> Future[Any]:
        run = CURRENT_RUN.get()
        if run is None or (caller := run.caller) is None or call is socket.getaddrinfo:
            return super().submit(call, *args, **options)

        def call_as_task() -> Any:
            with renewed_connections(reuse=True), caller, run.in_tenant():
                return call(*args, **options)

        run.other_calls.add(future := super().submit(call_as_task))
        future.add_done_callback(run.other_calls.discard)
        return future


class AsyncRun(Executor):
    """One call of an async task. As an executor, it runs calls in the task's own thread."""

    def __init__(self, coroutine: Coroutine[Any, Any, Any]) -> None:
        self.coroutine = coroutine
        self.caller: CallerState | None = CallerState()  #: None once the run has ended
        self.stopped_at: float | None = None
        self.other_calls: set[Future[Any]] = set()  #: those that are in the loop's executor
        self._tenant, self._thread = selected_tenant(), thread_ids()[0]
        self._loop = _started_loop()
        self.caller.identify_threads_by(_stack_key)
        self._calls: SimpleQueue[tuple[Future[Any], Callable[[], Any]] | None] = SimpleQueue()
        self._task: asyncio.Task[None] | None = None
        self._timers: list[asyncio.TimerHandle] = []
        self._reason: BaseException | None = None  #: why the coroutine was canceled
        self._exits_at: float | None = None
        self._value: Any = None
        self._error: BaseException | None = asyncio.CancelledError()  # if it never starts

    # --- the task's thread ----------------------------------------------------------------

    def wait(self, limits: Iterable[tuple[float, Exception]]) -> Any:
        """Run the coroutine, and stop it with each limit's error after that many seconds."""
        request = getattr(get_current_worker_task(), "request", None)
        properties = getattr(request, "properties", None) or {}
        if request is not None:
            vars(request).setdefault(OWN_THREAD, get_ident())
        is_outermost = Process.runs.setdefault(id(properties), self) is self
        try:
            if _IS_TERMINATED in properties:
                self.stop(RunTerminated())
            self._loop.call_soon_threadsafe(self._start, limits)
            with forgetting_loop():
                self._serve_until_ended()
            return self._outcome()
        finally:
            if is_outermost:
                Process.runs.pop(id(properties), None)
            if self.caller is not None and not self.is_terminated:
                self.stop(RunTerminated())
            self._value = self._error = None  # the run's background tasks still refer to it

    def _serve_until_ended(self) -> None:
        while True:
            try:
                while self.caller is not None or not self._calls.empty():
                    if (call := self._calls.get(timeout=self._time_left_s())) is not None:
                        self._serve(*call)
                if others := [each for each in tuple(self.other_calls) if not each.done()]:
                    futures.wait(others, self._time_left_s())
                return
            except Empty:
                return
            except BaseException as interrupt:  # from a signal handler
                if self.is_terminated:  # the user insists
                    raise
                self.stop(interrupt)

    def _time_left_s(self) -> float | None:
        """A process that is told to exit must do so, even if the coroutine is blocked."""
        if self._exits_at is None and isinstance(self._reason, SystemExit | KeyboardInterrupt):
            self._exits_at = time.monotonic() + EXIT_S
        return None if self._exits_at is None else max(0, self._exits_at - time.monotonic())

    def _serve(self, future: Future[Any], call: Callable[[], Any]) -> None:
        if not future.set_running_or_notify_cancel():
            return
        try:
            future.set_result(call())
        except StopIteration as error:  # a future of asyncio would never complete
            future.set_exception(RuntimeError(f"the call raised {error!r}"))
        except BaseException as error:  # noqa: BLE001  the coroutine handles it
            is_main = threading.current_thread() is threading.main_thread()
            if is_main and isinstance(error, _INTERRUPTS):  # from a signal handler
                self.stop(error)
                error = asyncio.CancelledError()
            future.set_exception(error)

    def _outcome(self) -> Any:
        error, reason = self._error, self._reason
        if reason is not None and self.is_terminated:
            raise reason
        if isinstance(error, asyncio.CancelledError):
            reason = reason or RuntimeError("the task's coroutine was canceled by other code")
            raise reason.with_traceback(error.__traceback__)
        if error is not None:
            raise _for_celery(error)
        if reason is not None and not isinstance(reason, SoftTimeLimitExceeded):
            raise reason
        return self._value

    # --- any thread -----------------------------------------------------------------------

    @property
    def is_terminated(self) -> bool:
        return not isinstance(self._reason, Exception | None)

    def stop(self, reason: BaseException) -> None:
        """Cancel the coroutine. `wait` raises `reason` in place of `CancelledError`."""
        if not self.is_terminated:
            self._reason, self.stopped_at = reason, self.stopped_at or time.monotonic()
        self._loop.call_soon_threadsafe(self._cancel)

    def submit[T](self, call: Callable[..., T], /, *args: Any, **options: Any) -> Future[T]:
        if self.caller is None:
            raise RuntimeError("the task has ended, so its thread runs no more calls")
        if thread_ids()[0] == self._thread:
            raise RuntimeError("a task's thread cannot wait for a call in that same thread")
        future: Future[Any] = Future()
        self._calls.put((future, partial(call, *args, **options)))
        return future

    def in_tenant(self) -> Any:
        return nullcontext() if self._tenant is None else in_schema(self._tenant)

    # --- the loop's thread ----------------------------------------------------------------

    def _start(self, limits: Iterable[tuple[float, Exception]]) -> None:
        CURRENT_RUN.set(self)
        self._timers = [self._loop.call_later(after, self.stop, error) for after, error in limits]
        # Not `create_task`, because the application may have replaced the task factory.
        self._task = asyncio.Task(SteppedCoroutine(self._main(), self), loop=self._loop)
        self._task.add_done_callback(self._end)
        if self._reason is not None:
            self._task.cancel()

    async def _main(self) -> None:
        try:
            adopt_locals()
            send_queries_to(self)
            # A left-over tenant here would hide the one that the task selects for its queries.
            with nullcontext() if is_left_over(self._tenant) else self.in_tenant():
                self._value, self._error = await self.coroutine, None
        except BaseException as error:  # noqa: BLE001  the task's thread raises it
            self._error = error

    def _cancel(self) -> None:
        if self._task is not None:
            self._task.cancel()

    def _end(self, _: object) -> None:
        for timer in self._timers:
            timer.cancel()
        self.coroutine.close()  # it may not have started
        self.caller, self._task, self._timers = None, None, []  # they refer to the run's context
        self._calls.put(None)


def _errors_in(error: Any) -> list[BaseException]:
    if any(kind.__name__ == "BaseExceptionGroup" for kind in type(error).__mro__):  # or a backport
        return [each for inner in error.exceptions for each in _errors_in(inner)]
    return [error]


def _for_celery(raised: BaseException) -> BaseException:
    """Return the exception that tells Celery what has happened. It cannot match or store groups."""
    errors = _errors_in(raised)
    error = next((each for each in errors if isinstance(each, TaskPredicate)), errors[0])
    if len(errors) > 1:
        logger.warning(
            "An async task raised %d errors, and reports one", len(errors), exc_info=raised
        )
    task = get_current_worker_task()
    if task and isinstance(error, Retry) and error.sig is None and error.when is None:
        unsent = RuntimeError(
            f"the retry of task {task.name} was not sent. `retry()` needs the task's request, "
            "which other threads lack: use `await raftmq.aio.run_sync(self.retry)`"
        )
        return unsent.with_traceback(error.__traceback__)
    return error


def is_async(task: Any) -> bool:
    """Return whether a task's function was made by `async_task`."""
    return getattr(task.run, ASYNC_MARK, False) is True


def run_of(message: Any) -> AsyncRun | None:
    """Return the run that this process has in progress for a worker's message."""
    return Process.runs.get(id(message.properties))


def terminate_run(message: Any) -> None:
    """Stop the run for a worker's message, even if its coroutine has yet to start. Thread-safe."""
    message.properties[_IS_TERMINATED] = True
    if (run := run_of(message)) is not None:
        run.stop(RunTerminated())
