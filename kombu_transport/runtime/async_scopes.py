"""Gives each run its own share of what asyncio and AnyIO keep per event loop.

Code that was written for `asyncio.run` has a loop to itself. It may use up the loop's threads,
replace its executor, exception handler or task factory, or cancel all of its tasks. On the shared
loop, each of these affects only the scope in the caller's context. What is set outside any run, as
in a resource, is the default for all of them.
"""

import asyncio
import socket
import sys
from collections.abc import Callable
from concurrent.futures import Executor, Future, ThreadPoolExecutor
from contextvars import ContextVar
from functools import cached_property, partial, wraps
from importlib import import_module
from threading import Thread
from types import FrameType
from typing import Any, Final, Protocol

from kombu_transport.runtime.async_children import Children
from kombu_transport.runtime.async_threads import BorrowingExecutor, start_without_waiting
from kombu_transport.runtime.thread_parents import with_parent

SHARED_THREADS_MAX: Final = 64
"""Maximum number of concurrent calls, and of lookups, outside any run. Further ones wait."""

_LOOKUPS: Final = (socket.getaddrinfo, socket.getnameinfo)


class Owner(Protocol):
    """The run to which a scope belongs."""

    def wrap_coroutine(self, coroutine: Any) -> Any: ...

    def wrap_call(self, call: Callable[[], Any]) -> Callable[[], Any]: ...


class Scope:
    """One run's settings, threads and tasks. Only the loop's thread changes it."""

    def __init__(self, loop: asyncio.AbstractEventLoop, owner: Owner, package: str) -> None:
        self.loop, self._package = loop, package
        self.owner: Owner | None = owner  #: None once the run has ended
        self.settings: dict[str, Any] = {}
        self.calls: set[Future[Any]] = set()  #: the unfinished ones of the default executor
        self.children: Children | None = None
        self._executor: BorrowingExecutor | None = None

    @property
    def executor(self) -> BorrowingExecutor:
        if self._executor is None:
            self._executor = BorrowingExecutor(keeps_threads=self.owner is not None)
        return self._executor

    @cached_property
    def resolver(self) -> BorrowingExecutor:
        return BorrowingExecutor(keeps_threads=False)

    def wrap_call(self, call: Callable[[], Any]) -> Callable[[], Any]:
        return call if self.owner is None else self.owner.wrap_call(call)

    def add_child(self, task: asyncio.Task[Any], creator: FrameType) -> None:
        if self.children is None:
            self.children = Children(self._package)
        self.children.add(task, creator)

    def close(self) -> None:
        """Give up the threads. A task that outlives the run can still make calls."""
        self.owner = None
        if self._executor is not None:
            self._executor.release()
        if self.children:
            self.children.cancel_when_abandoned(self.loop)


SCOPE: Final[ContextVar[Scope | None]] = ContextVar("raftmq_async_scope", default=None)


class _ScopedLoop:
    """Replaces methods of a loop, whose class the application may have chosen."""

    def __init__(self, loop: Any) -> None:
        self._defaults: dict[str, Any] = {}
        self._executor = BorrowingExecutor(SHARED_THREADS_MAX, keeps_threads=False)
        self._resolver = BorrowingExecutor(SHARED_THREADS_MAX, keeps_threads=False)
        self._loop = loop
        self._run_in = loop.run_in_executor
        loop.set_task_factory(self._create_task)
        loop.set_exception_handler(self._handle_exception)
        loop.run_in_executor = self._run_in_executor
        loop.set_default_executor = self._set_default_executor
        for name in ("task_factory", "exception_handler"):
            setattr(loop, f"get_{name}", partial(self._get, name))
        loop.set_task_factory = lambda factory: self._set("task_factory", factory)
        loop.set_exception_handler = lambda handler: self._set("exception_handler", handler)

    def _get(self, name: str) -> Any:
        scope, default = SCOPE.get(), self._defaults.get(name)
        return default if scope is None else scope.settings.get(name, default)

    def _set(self, name: str, value: object) -> None:
        if not (value is None or callable(value) or isinstance(value, Executor)):
            raise TypeError(f"the {name.replace('_', ' ')} must be a callable or None")
        (self._defaults if (scope := SCOPE.get()) is None else scope.settings)[name] = value

    def _set_default_executor(self, executor: object) -> None:
        if not isinstance(executor, ThreadPoolExecutor):
            raise TypeError("the default executor must be a ThreadPoolExecutor")
        self._set("executor", executor)

    def _handle_exception(self, loop: Any, details: dict[str, Any]) -> None:
        if (handler := self._get("exception_handler")) is None:
            loop.default_exception_handler(details)
        else:
            handler(loop, details)

    def _create_task(self, loop: Any, coroutine: Any, **options: Any) -> Any:
        context = options.get("context")
        scope = SCOPE.get() if context is None else context.get(SCOPE)
        owner = scope.owner if scope is not None and asyncio.iscoroutine(coroutine) else None
        if owner is not None:
            coroutine = owner.wrap_coroutine(coroutine)
        if (factory := self._get("task_factory")) is None:
            task = asyncio.Task(coroutine, loop=loop, **options)
        else:
            task = factory(loop, coroutine, **options)
        if scope is not None and owner is not None:
            scope.add_child(task, sys._getframe(1))
        return task

    def _run_in_executor(self, executor: Any, func: Any, *args: Any) -> Any:
        if executor is not None:
            return self._run_in(executor, func, *args)
        scope = SCOPE.get()
        if func in _LOOKUPS:
            return self._run_in(self._resolver if scope is None else scope.resolver, func, *args)
        if scope is None:
            return self._run_in(self._get("executor") or self._executor, func, *args)
        call = with_parent(scope.wrap_call(partial(func, *args)))
        scope.calls.add(future := (self._get("executor") or scope.executor).submit(call))
        future.add_done_callback(scope.calls.discard)
        return asyncio.wrap_future(future, loop=self._loop)


def divide_loop(loop: asyncio.AbstractEventLoop) -> None:
    """Make a new loop keep its runs apart."""
    _ScopedLoop(loop)
    if not hasattr(asyncio.all_tasks, "raftmq_is_scoped"):  # a forked process inherits these
        _divide_anyio()  # first, because it needs `all_tasks` to find the loop's main task
        vars(asyncio)["all_tasks"] = _listing_own_tasks(asyncio.all_tasks)


def _running_scope() -> Scope | None:
    """Return the caller's scope, unless it is on a loop that a blocking call has started."""
    scope = SCOPE.get()
    return scope if scope is not None and scope.loop is asyncio._get_running_loop() else None


def _listing_own_tasks(all_tasks: Callable[..., set[Any]]) -> Callable[..., set[Any]]:
    @wraps(all_tasks)
    def own_tasks(loop: Any = None) -> set[Any]:
        tasks, scope = all_tasks(loop), _running_scope()
        if scope is None or loop not in (None, scope.loop):
            return tasks
        return {each for each in tasks if each.get_context().get(SCOPE) is scope}

    vars(own_tasks)["raftmq_is_scoped"] = True
    return own_tasks


def _divide_anyio() -> None:
    """AnyIO has threads of its own, and one limit on them per loop. A task may import it later."""
    try:
        module = import_module("anyio._backends._asyncio")
        backend, worker_thread = module.AsyncIOBackend, module.WorkerThread
        shared_limiter = backend.current_default_thread_limiter
        run_in_thread = backend.run_sync_in_worker_thread
    except ImportError, AttributeError:
        return

    def own_limiter() -> Any:
        shared = shared_limiter()
        if (scope := _running_scope()) is None:
            return shared
        if "limiter" not in scope.settings:
            scope.settings["limiter"] = type(shared)(shared.total_tokens)
        return scope.settings["limiter"]

    def run_as_task(func: Any, args: Any, *others: Any, **options: Any) -> Any:
        if (scope := _running_scope()) is not None:
            func, args = scope.wrap_call(partial(func, *args)), ()
        return run_in_thread(func, args, *others, **options)

    def start(thread: Thread, /) -> None:
        (Thread.start if _running_scope() is None else start_without_waiting)(thread)

    worker_thread.start = start
    backend.current_default_thread_limiter = staticmethod(own_limiter)
    backend.run_sync_in_worker_thread = staticmethod(run_as_task)
