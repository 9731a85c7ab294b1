"""Runs the coroutines of async tasks on one event loop per process, each for a thread that waits.

    task's thread                          loop's thread
    `AsyncRun.wait` submits the coroutine  every step runs as the waiting thread's task
    runs the coroutine's blocking calls    time limits cancel the coroutine
    returns its value, or raises its error

A run ends only when its coroutine and its blocking calls have ended. Whatever would stop the
waiting thread cancels the coroutine instead, and is raised once the coroutine has cleaned up.

Only a hard time limit or a termination does not wait for long. The loop may be blocked, and so may
the task's thread, so a third thread watches the time:

    at the deadline    the coroutine is canceled
    after `CLEANUP_S`  it is canceled again and again, and code that blocks is interrupted
    after `GIVE_UP_S`  the run ends, and a coroutine that remains is never resumed normally
    after `STUCK_S`    the worker replaces the task's thread, if that has still not returned
"""

import _thread
import asyncio
import sys
import threading
import time
import traceback
from collections.abc import Callable, Coroutine, Generator, Sequence
from concurrent import futures
from concurrent.futures import Executor, Future
from contextlib import nullcontext, suppress
from contextvars import Context, ContextVar
from functools import partial
from math import inf
from queue import Empty, SimpleQueue
from types import FrameType
from typing import Any, ClassVar, Final, NamedTuple

from billiard.exceptions import SoftTimeLimitExceeded
from celery import signals
from celery._state import get_current_worker_task
from celery.utils.threads import get_ident

from broker.client.scopes import selected_tenant
from broker.system.background import reporting_failure
from broker.system.native_threads import after_fork, start_thread, thread_ids
from kombu_transport.runtime.async_django import (
    adopt_locals,
    forgetting_loop,
    import_asgiref,
    send_queries_to,
)
from kombu_transport.runtime.async_errors import error_for_celery
from kombu_transport.runtime.async_scopes import SCOPE, Scope, divide_loop
from kombu_transport.runtime.interrupts import Interrupted, interrupt, prepare_interrupts
from kombu_transport.runtime.progress import OWN_THREAD
from kombu_transport.runtime.tenants import in_schema, is_left_over
from kombu_transport.runtime.thread_parents import forget_parent
from kombu_transport.runtime.thread_state import CallerState, renewed_connections

ASYNC_MARK: Final = "raftmq_is_async"
"""The attribute of a function that `async_task` has made. `functools.wraps` passes it on."""

EXIT_S: Final = 5.0
"""Time for which an exiting process waits for a coroutine's cleanup, and then for its resources."""

CLEANUP_S: Final = 3.0
"""Time for which a coroutine can clean up undisturbed after a hard time limit or a termination."""
GIVE_UP_S: Final = 4.0
"""Time after either at which the run ends without its coroutine and its calls in other threads."""
STUCK_S: Final = 5.0
"""Time after either from which the task's own thread counts as impossible to interrupt."""
REPEAT_S: Final = 0.1
"""Interval between the cancellations and interrupts after `CLEANUP_S`."""
LAST_THROWS: Final = 5
"""Number of `await`s through which a dropped coroutine is unwound."""
BLOCKED_S: Final = 1.0
"""Duration of a step from which the other runs count as waiting for it."""

CURRENT_RUN: Final[ContextVar[AsyncRun | None]] = ContextVar("raftmq_async_run", default=None)

_IS_TERMINATED: Final = "raftmq_is_terminated"  #: a message property
_INTERRUPTS: Final = (SoftTimeLimitExceeded, SystemExit, KeyboardInterrupt)


class RunTerminated(BaseException):
    """Ends a run without an outcome, as killing its process would."""


class _Dropped(BaseException):
    """Unwinds a coroutine that has caught every `CancelledError`."""


class CoroutineStep(NamedTuple):
    """The stretch between two suspensions of a coroutine, during which no other one runs."""

    run: AsyncRun
    started_at: float
    occupied: list[int]  #: see `interrupt`


class Process:
    """The state of this process's loop."""

    loop: asyncio.AbstractEventLoop | None = None
    thread = 0
    greenlet: object = None  #: how Celery identifies that thread
    step: CoroutineStep | None = None
    runs: ClassVar[dict[int, AsyncRun]] = {}  #: by the `id` of a worker's message properties
    watched: ClassVar[set[AsyncRun]] = set()  #: those with a deadline
    replace_thread: ClassVar[Callable[[AsyncRun], bool] | None] = None  #: set by a worker
    _is_unwatched = True
    _wakeups: SimpleQueue[None] = SimpleQueue()  #: for the thread that watches them
    _lock = threading.Lock()
    _never_finalized: ClassVar[list[object]] = []


def _reset_after_fork() -> None:
    # Finalizing the parent's loop or runs would affect its sockets, and run its `finally` blocks.
    Process._never_finalized.append((Process.loop, Process.runs, Process.watched))
    Process.loop, Process.thread, Process.step, Process.runs = None, 0, None, {}
    Process.watched, Process._wakeups, Process._lock = set(), SimpleQueue(), threading.Lock()


after_fork(_reset_after_fork)
signals.worker_init.connect(prepare_interrupts)


def _started_loop() -> asyncio.AbstractEventLoop:
    with Process._lock:
        if Process.loop is None:
            loop = asyncio.new_event_loop()
            divide_loop(loop)
            import_asgiref()
            start_thread(_watch_deadlines, "raftmq-async-limits")
            start_thread(partial(_run_loop, loop), "raftmq-async-tasks")
            Process.loop = loop
        return Process.loop


def _run_loop(loop: asyncio.AbstractEventLoop) -> None:
    Process.greenlet, Process.thread = get_ident(), thread_ids()[0]
    forget_parent()
    asyncio.set_event_loop(loop)
    root = None
    while True:  # one task must not stop the loop of all others
        # AnyIO ends its worker processes with the main task, and would otherwise pick a run's.
        if root is None or root.done():
            root = asyncio.Task(asyncio.Event().wait(), loop=loop, context=Context())
            vars(loop)["raftmq_root"] = root  # a forked child must not finalize it
        with suppress(SystemExit, KeyboardInterrupt, RuntimeError, asyncio.CancelledError):
            loop.run_until_complete(root)


def _watch_deadlines() -> None:
    forget_parent()
    while True:
        Process._is_unwatched = True
        while not Process.watched:
            Process._wakeups.get()
        Process._is_unwatched = False
        time.sleep(REPEAT_S)
        with reporting_failure("time limits of async tasks"):
            _enforce_deadlines(time.monotonic())


def _enforce_deadlines(now: float) -> None:
    overdue = [run for run in tuple(Process.watched) if now >= run.deadline + CLEANUP_S]
    blocking = [occupied for run in overdue for occupied in run.enforce_deadline(now)]
    frames: dict[int, FrameType] = sys._current_frames() if blocking else {}
    for occupied in blocking:
        interrupt(occupied, frames)


def _stack_key() -> object:
    """Celery keeps its stacks per greenlet, but SQLAlchemy's greenlets are part of a step."""
    return Process.greenlet if _thread.get_ident() == Process.thread else get_ident()


def _survives_throws(coroutine: Any) -> bool:
    try:
        for _ in range(LAST_THROWS):
            coroutine.throw(_Dropped())
    except BaseException:  # noqa: BLE001  the run already has its outcome
        return False
    return True


class SteppedCoroutine(Coroutine[Any, Any, Any]):
    """A coroutine whose steps see the task of a run, for as long as that run lasts."""

    def __init__(self, coroutine: Any, run: AsyncRun) -> None:
        self._coroutine, self.run = coroutine, run

    def send(self, value: Any) -> Any:
        return self.step(self._coroutine.send, value)

    def throw(self, *error: Any) -> Any:
        return self.step(self._coroutine.throw, *error)

    def close(self) -> None:
        self._coroutine.close()

    def step(self, resume: Callable[..., Any], *args: Any) -> Any:
        run = self.run
        if run.dropped and self in run.dropped:
            return self._unwind()
        if (caller := run.caller) is None:
            return resume(*args)
        occupied: list[int] = []
        outer, Process.step = Process.step, CoroutineStep(run, time.monotonic(), occupied)
        try:
            with caller:
                try:
                    occupied.append(Process.thread)
                    return resume(*args)
                finally:
                    occupied.clear()
        except (SystemExit, KeyboardInterrupt) as error:  # in a child, it ends `asyncio.run` too
            run.stop(error)
            raise
        finally:
            Process.step = outer

    def _unwind(self) -> None:
        """End the asyncio task. Its coroutine can release what it holds, but cannot wait."""
        coroutine = self._coroutine
        # A loop that catches everything stays suspended, but the calls that it awaits can end.
        while hasattr(coroutine, "throw") and _survives_throws(coroutine):
            # It would catch `GeneratorExit` too, and might loop forever in the garbage collector.
            Process._never_finalized.append(coroutine)
            for local in getattr(getattr(coroutine, "cr_frame", None), "f_locals", {}).values():
                if isinstance(local, asyncio.Task):  # it would count as stored
                    local.cancel()
            coroutine = getattr(coroutine, "cr_await", None)
        raise asyncio.CancelledError

    def __await__(self) -> Generator[Any, None, Any]:
        return self._coroutine.__await__()  # type: ignore[no-any-return]

    def __getattr__(self, name: str) -> Any:  # asyncio and AnyIO read `cr_frame` and the like
        return getattr(self._coroutine, name)


class AsyncRun(Executor):
    """One call of an async task. As an executor, it runs calls in the task's own thread."""

    def __init__(self, coroutine: Coroutine[Any, Any, Any]) -> None:
        self.coroutine = coroutine
        self.before_start: Callable[[], None] | None = None  #: runs once the loop is free
        self.caller: CallerState | None = CallerState()  #: None once the run has ended
        self.stopped_at: float | None = None
        self.deadline = inf  #: the time of the hard limit or the termination
        self.limit_s: float | None = None  #: the hard time limit
        self.dropped: list[object] = []  #: the coroutines that no cancellation has ended
        self._tenant, self.thread = selected_tenant(), thread_ids()[0]
        self._loop = _started_loop()
        self.caller.identify_threads_by(_stack_key)
        module = getattr(self.caller.tasks[-1][0], "__module__", "") if self.caller.tasks else ""
        self._scope = Scope(self._loop, self, module.partition(".")[0])
        self._blocking: dict[int, list[int]] = {}  #: the calls in progress, for `interrupt`
        self._calls: SimpleQueue[tuple[Future[Any], Callable[[], Any]] | None] = SimpleQueue()
        self._tasks: set[asyncio.Task[Any]] = set()  #: the main one, and then those it has left
        self._timers: list[asyncio.TimerHandle] = []
        self._reason: BaseException | None = None  #: why the coroutine was canceled
        self._hard_limit: Exception | None = None
        self._is_forced = self._has_given_up = self._is_insisting = False
        self._is_stuck = self._is_replaced = False
        self._ending = threading.Lock()  #: keeps the thread in the run while it is being replaced
        self._inner_runs: set[AsyncRun] = set()  #: those that its blocking calls are waiting for
        self._exits_at: float | None = None
        self._value: Any = None
        self._error: BaseException | None = asyncio.CancelledError()  # if it never starts

    # --- the task's thread ----------------------------------------------------------------

    def wait(self, limits: Sequence[tuple[float, Exception]]) -> Any:
        """Run the coroutine, and stop it with each limit's error after that many seconds."""
        request = getattr(get_current_worker_task(), "request", None)
        properties = getattr(request, "properties", None) or {}
        if request is not None:
            vars(request).setdefault(OWN_THREAD, get_ident())
        is_outermost = Process.runs.setdefault(id(properties), self) is self
        siblings = set() if (outer := CURRENT_RUN.get()) is None else outer._inner_runs
        try:
            siblings.add(self)
            for after, error in limits:
                if not isinstance(error, SoftTimeLimitExceeded):
                    self.limit_s, self._hard_limit = after, error
                    self._set_deadline(time.monotonic() + after)
            if _IS_TERMINATED in properties:
                self.stop(RunTerminated())
            self._loop.call_soon_threadsafe(self._start, limits)
            with forgetting_loop():
                self._serve_until_ended()
            with self._ending:
                self._is_stuck = False
                if self._is_replaced:
                    raise RunTerminated
            return self._outcome()
        finally:
            siblings.discard(self)
            if is_outermost:
                Process.runs.pop(id(properties), None)
            if self.caller is not None and not self.is_terminated:
                self.stop(RunTerminated())
            self._has_given_up = True
            if not (self._is_forced and self._own_step()):  # which would block the loop forever
                Process.watched.discard(self)
            self._value = self._error = None  # the run's background tasks still refer to it

    def _serve_until_ended(self) -> None:
        while True:
            try:
                while self.caller is not None or not self._calls.empty():
                    if (call := self._calls.get(timeout=self._time_left_s())) is not None:
                        self._serve(*call)
                while others := [each for each in tuple(self._scope.calls) if not each.done()]:
                    if self._has_given_up or self._time_left_s() == 0:
                        break
                    futures.wait(others, REPEAT_S)
                return
            except Empty:
                return
            except BaseException as error:  # from a signal handler
                if self.is_terminated:  # the user insists
                    raise
                self.stop(error)

    def _time_left_s(self) -> float | None:
        """A process that is told to exit must do so, even if the coroutine is blocked."""
        if self._exits_at is None and isinstance(self._reason, SystemExit | KeyboardInterrupt):
            self._exits_at = time.monotonic() + EXIT_S
        return None if self._exits_at is None else max(0, self._exits_at - time.monotonic())

    def _serve(self, future: Future[Any], call: Callable[[], Any]) -> None:
        if self._has_given_up:
            future.cancel()
        if not future.set_running_or_notify_cancel():
            return
        try:
            future.set_result(self._call_interruptibly(call))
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
        if reason is not None and self._is_forced:  # any other error results from the force
            raise reason.with_traceback(getattr(error, "__traceback__", None))
        if isinstance(error, asyncio.CancelledError):
            reason = reason or RuntimeError("the task's coroutine was canceled by other code")
            raise reason.with_traceback(error.__traceback__)
        if error is not None:
            raise error_for_celery(error)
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
        if isinstance(reason, RunTerminated):
            self._set_deadline(time.monotonic())
        if isinstance(reason, RunTerminated) or reason is self._hard_limit:
            for inner in tuple(self._inner_runs):
                inner.stop(RunTerminated())
        self._loop.call_soon_threadsafe(self._cancel, reason)

    def _set_deadline(self, deadline: float) -> None:
        self.deadline = min(self.deadline, deadline)
        Process.watched.add(self)
        if Process._is_unwatched:
            Process._wakeups.put(None)

    def enforce_deadline(self, now: float) -> list[list[int]]:
        """End the time for cleanup, and return the calls and the step to interrupt."""
        limit = None if self.is_terminated else self._hard_limit
        if limit is not None and self._reason is not limit:
            self.stop(limit)  # the loop is blocked, or only calls remain
        self._is_forced = True
        blocking, step = list(self._blocking.values()), self._own_step()
        if step is not None and now - step.started_at >= BLOCKED_S:
            blocking.append(step.occupied)
        if self._has_given_up and not (blocking or step):
            Process.watched.discard(self)
        elif now >= self.deadline + GIVE_UP_S and not self._has_given_up:
            self._has_given_up, self.caller = True, None
            self._calls.put(None)
        elif now >= self.deadline + STUCK_S and [self.thread] in blocking and not self._is_stuck:
            self._is_stuck = True
            start_thread(self._replace_thread, "raftmq-async-stuck")  # it may wait for the broker
        return blocking

    def _own_step(self) -> CoroutineStep | None:
        step = Process.step
        return step if step is not None and step.run is self else None

    def _replace_thread(self) -> None:
        with self._ending:
            if self._is_stuck and Process.replace_thread is not None:
                self._is_replaced = Process.replace_thread(self)

    def wrap_coroutine(self, coroutine: Any) -> SteppedCoroutine:
        return SteppedCoroutine(coroutine, self)

    def wrap_call(self, call: Callable[[], Any]) -> Callable[[], Any]:
        """Wrap a call for another thread. Without its request, a task's retry would be lost."""
        if (caller := self.caller) is None:
            return call

        def call_as_task() -> Any:
            with renewed_connections(reuse=True), caller, self.in_tenant():
                return self._call_interruptibly(call)

        return call_as_task

    def _call_interruptibly(self, call: Callable[[], Any]) -> Any:
        occupied: list[int] = []
        self._blocking[id(occupied)] = occupied
        try:
            occupied.append(_thread.get_ident())
            return call()
        except Interrupted:
            with renewed_connections(reuse=False):  # one of them may be in the middle of a query
                raise
        finally:
            try:
                occupied.clear()
            finally:
                del self._blocking[id(occupied)]

    def submit[T](self, call: Callable[..., T], /, *args: Any, **options: Any) -> Future[T]:
        if self.caller is None:
            raise RuntimeError("the task has ended, so its thread runs no more calls")
        if thread_ids()[0] == self.thread:
            raise RuntimeError("a task's thread cannot wait for a call in that same thread")
        future: Future[Any] = Future()
        self._calls.put((future, partial(call, *args, **options)))
        return future

    def in_tenant(self) -> Any:
        return nullcontext() if self._tenant is None else in_schema(self._tenant)

    # --- the loop's thread ----------------------------------------------------------------

    def _start(self, limits: Sequence[tuple[float, Exception]]) -> None:
        CURRENT_RUN.set(self)
        SCOPE.set(self._scope)
        self._timers = [self._loop.call_later(after, self.stop, error) for after, error in limits]
        # Not `create_task`, because the application may have replaced the task factory.
        main = asyncio.Task(SteppedCoroutine(self._main(), self), loop=self._loop)
        main.add_done_callback(self._end_children)
        self._tasks.add(main)
        if self._reason is not None:
            self._cancel(self._reason)

    async def _main(self) -> None:
        try:
            if self.before_start is not None:
                self.before_start()
            adopt_locals()
            send_queries_to(self)
            # A left-over tenant here would hide the one that the task selects for its queries.
            with nullcontext() if is_left_over(self._tenant) else self.in_tenant():
                self._value, self._error = await self.coroutine, None
        except BaseException as error:  # noqa: BLE001  the task's thread raises it
            self._error = error

    def _cancel(self, reason: BaseException) -> None:
        for task in self._tasks:
            task.cancel()
        is_final = reason is self._hard_limit or isinstance(reason, RunTerminated)
        if is_final and self._tasks and not self._is_insisting:
            self._is_insisting = True
            repeats = round((GIVE_UP_S - CLEANUP_S) / REPEAT_S)
            self._timers.append(self._loop.call_later(CLEANUP_S, self._cancel_again, repeats))

    def _cancel_again(self, repeats: int) -> None:
        self._is_forced = True
        children = self._scope.children
        tasks = children.working_for(self._tasks) if children else self._tasks
        for task in tasks:
            task.cancel()
        if repeats == 0:
            self.dropped = [each.get_coro() for each in tasks]
            self._end()
            return
        self._timers.append(self._loop.call_later(REPEAT_S, self._cancel_again, repeats - 1))

    def _end_children(self, main: asyncio.Task[None]) -> None:
        """Cancel the asyncio tasks that the coroutine has left behind, and wait for them."""
        if self.dropped:
            return
        self.coroutine.close()  # it may not have started
        if children := self._scope.children:
            if self._is_insisting and self._error is not None:
                traceback.clear_frames(self._error.__traceback__)  # locals do not count as stored
            left = children.abandoned()
            for task in left:
                task.cancel()
            for task in children.working_for(left) if self._is_insisting else left:
                task.add_done_callback(self._forget)
                self._tasks.add(task)
        self._forget(main)

    def _forget(self, task: asyncio.Task[Any]) -> None:
        self._tasks.discard(task)
        if not (self._tasks or self.dropped):
            self._end()

    def _end(self) -> None:
        for timer in self._timers:
            timer.cancel()
        self.caller, self._tasks, self._timers = None, set(), []  # they refer to the run's context
        self._scope.close()
        self._calls.put(None)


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
