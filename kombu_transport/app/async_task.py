"""The `async_task` decorator, with which Celery runs an `async def` function in any of its pools.

Celery sees an ordinary function. `runtime.async_runs` runs the coroutine.
"""

import atexit
import inspect
from collections.abc import Callable, Coroutine
from contextlib import nullcontext
from functools import partial, wraps
from typing import Any, Final, cast

from celery import Task, signals
from celery._state import get_current_task
from celery.exceptions import Reject, SoftTimeLimitExceeded, TimeLimitExceeded
from celery.utils.log import current_process_index

import kombu_transport.require_broker  # noqa: F401
from broker.errors import ConfigError
from broker.system.native_threads import green_library, thread_ids
from broker.system.signatures import read_signature
from kombu_transport.check.task_options import may_receive
from kombu_transport.runtime.async_resources import close_resources
from kombu_transport.runtime.async_runs import ASYNC_MARK, CURRENT_RUN, AsyncRun, Process, is_async
from kombu_transport.runtime.thread_state import as_current_task
from kombu_transport.worker.deploys.checkpoints import stop_if_canceled
from kombu_transport.worker.failures.dead_letters import requeues_on_timeout

_WORKER_LIMITS: Final = "_raftmq_worker_limits"  #: an application's attribute
_OTHER_POOL: Final = "Run async tasks in a worker with `--pool threads` or `--pool prefork`"


def async_task[**P, T](function: Callable[P, Coroutine[Any, Any, T]]) -> Callable[P, T]:
    """Let Celery run an `async def` function. Put it below `@app.task` or `@shared_task`.

    All async tasks of a process share one event loop, and so can share connection pools. A worker
    with `--pool threads --concurrency 200` runs 200 of them concurrently. A time limit cancels the
    coroutine, and the task then fails with Celery's exception. It works with any broker.

    Raises:
        ConfigError: The function is not a coroutine function, or is already a task.
    """
    if (name := getattr(function, "__name__", None)) is None:
        raise ConfigError(f"@async_task needs a function with a `__name__`, not {function!r}")
    if hasattr(function, "delay"):
        raise ConfigError(f"write @async_task below the decorator that makes {name} a task")
    if hasattr(function, ASYNC_MARK) or not _returns_coroutine(function):
        raise ConfigError(f"@async_task cannot run {name}: it needs `async def`, without `yield`")

    @wraps(function)
    def run(*args: P.args, **kwargs: P.kwargs) -> T:
        if library := green_library():
            raise ConfigError(f"async task {name} cannot run under {library}. {_OTHER_POOL}")
        if Process.thread == thread_ids()[0]:
            raise ConfigError(
                f"a coroutine cannot call async task {name} directly or eagerly, because that "
                "blocks their event loop. Await `send(task.s(...))` or `run_sync(task, ...)` from "
                "raftmq.aio"
            )
        task = get_current_task()
        is_bound = task is None and args and isinstance(args[0], Task)  # a test has called `run`
        with as_current_task(args[0], cast(Any, args[0]).request) if is_bound else nullcontext():
            call = AsyncRun(function(*args, **kwargs))
            if task is not None and is_async(task) and CURRENT_RUN.get() is None:
                call.before_start = partial(stop_if_canceled, task.app, task.request)
            return cast(T, call.wait(_time_limits(task)))

    # Celery checks a call's arguments against this. Other decorators may add arguments.
    if not hasattr(function, "__wrapped__"):
        vars(run)["__signature__"] = read_signature(function)
    for mark in ("_is_coroutine", "_is_coroutine_marker"):  # of `markcoroutinefunction`
        vars(run).pop(mark, None)
    setattr(run, ASYNC_MARK, True)
    return run


def _returns_coroutine(function: Any) -> bool:
    while isinstance(function, partial):
        function = function.func
    candidates = function, inspect.unwrap(function), type(function).__call__
    return any(map(inspect.iscoroutinefunction, candidates))


def _time_limits(task: Any) -> list[tuple[float, Exception]]:
    """Return the limits that the pool does not enforce. Celery has none outside a worker."""
    if task is None or (request := task.request).called_directly or request.is_eager:
        return []
    if current_process_index() is not None:  # a prefork pool sends signals
        return []
    hard, soft = request.timelimit or (None, None)
    default_hard, default_soft = getattr(task.app, _WORKER_LIMITS, (None, None))
    hard = hard or task.time_limit or default_hard
    soft = soft or task.soft_time_limit or default_soft
    limits: list[tuple[float, Exception]] = []
    if soft and not (hard and float(hard) <= float(soft)):
        limits.append((float(soft), SoftTimeLimitExceeded(soft)))
    if hard:
        error = TimeLimitExceeded(hard)
        limits.append((float(hard), Reject(error, True) if requeues_on_timeout(task) else error))
    return limits


def _prepare_worker(sender: Any, **_: object) -> None:
    app = sender.app
    setattr(app, _WORKER_LIMITS, (sender.time_limit, sender.soft_time_limit))
    if library := green_library():
        for task in app.tasks.values():
            if is_async(task) and may_receive(app, task):
                # Celery only logs an `Exception` from a signal's receiver.
                raise SystemExit(
                    f"This worker would receive async task {task.name}, which cannot run under "
                    f"{library}. {_OTHER_POOL}, and route them to its queue."
                )


signals.worker_init.connect(_prepare_worker)
signals.worker_process_shutdown.connect(close_resources)
signals.worker_shutdown.connect(close_resources)
atexit.register(close_resources)
