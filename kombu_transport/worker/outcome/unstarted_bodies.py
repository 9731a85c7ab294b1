"""Fails a run whose function returned without running its body, which Celery counts as a success.

Calling an `async def` function or a generator function only creates an object.
"""

import inspect
from types import AsyncGeneratorType, CoroutineType, GeneratorType
from typing import Any, Final

from celery import Task

from kombu_transport.runtime.async_runs import is_async
from kombu_transport.worker.outcome.unsent_steps import needs_value
from kombu_transport.worker.recording.ignored_results import is_result_ignored

_LAZY: Final = frozenset({CoroutineType, AsyncGeneratorType, GeneratorType})


def require_started(task: Any, value: Any) -> Any:
    """Return the value of a run, or raise `TypeError` if it is a body that nothing will run."""
    if type(value) not in _LAZY or not _has_celery_tracer(task):  # another tracer may await it
        return value
    if inspect.iscoroutine(value) and inspect.getcoroutinestate(value) == inspect.CORO_CREATED:
        value.close()
        fix = "Add `await`" if is_async(task) else "Put `@raftmq.async_task` below its decorator"
        raise TypeError(
            f"the coroutine {value.__qualname__} did not run, because Celery does not await what "
            f"task {task.name} returns. {fix}"
        )
    function = inspect.unwrap(task.run)
    has_yield = inspect.isgeneratorfunction(function) or inspect.isasyncgenfunction(function)
    if has_yield and not _may_be_iterated(task):
        raise TypeError(
            f"task {task.name} did not run: it contains `yield`, and Celery does not iterate over "
            "it. Return a list instead"
        )
    return value


def _may_be_iterated(task: Any) -> bool:
    """Return whether a task's value reaches a serializer or a handler."""
    is_passed_on = needs_value(task.request) or not is_result_ignored(task)
    return is_passed_on or type(task).on_success is not Task.on_success


def _has_celery_tracer(task: Any) -> bool:
    return getattr(inspect.unwrap(task.__trace__), "__module__", None) == "celery.app.trace"
