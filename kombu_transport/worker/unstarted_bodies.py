"""Fails a run whose function returned without running its body, which Celery counts as a success.

Calling an `async def` function or a generator function only creates an object.
"""

from __future__ import annotations

import inspect
from types import AsyncGeneratorType, CoroutineType, GeneratorType
from typing import Any, Final

_LAZY: Final = frozenset({CoroutineType, AsyncGeneratorType, GeneratorType})


def require_started(task: Any, value: Any) -> Any:
    """Return the value of a run, or raise `TypeError` if it is a body that nothing will run."""
    if type(value) not in _LAZY or not _has_celery_tracer(task):  # another tracer may await it
        return value
    if inspect.iscoroutine(value) and inspect.getcoroutinestate(value) == inspect.CORO_CREATED:
        value.close()
        raise TypeError(
            f"task {task.name} did not run: it returned a coroutine, and Celery does not await "
            "it. Define the task with `def`, and call the coroutine with `asyncio.run()`"
        )
    function = inspect.unwrap(task.run)
    if inspect.isgeneratorfunction(function) or inspect.isasyncgenfunction(function):
        raise TypeError(
            f"task {task.name} did not run: it contains `yield`, and Celery does not iterate over "
            "it. Return a list instead"
        )
    return value


def _has_celery_tracer(task: Any) -> bool:
    return getattr(inspect.unwrap(task.__trace__), "__module__", None) == "celery.app.trace"
