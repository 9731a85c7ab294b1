"""Detects the signal receivers that may expect a task's result to be readable."""

from typing import Any, Final

from celery.signals import task_postrun, task_success

_INDIFFERENT: Final = (
    "celery.fixups.",  # not all of Celery, which wraps a receiver that has `retry=True`
    "ddtrace.",
    "elasticapm.",
    "opentelemetry.",
    "sentry_sdk.",
    "tenant_schemas_celery.",
)
"""The packages whose receivers only clean up or trace, and never announce a result."""

_CACHED: Final = "_raftmq_receivers"


def has_result_receivers(task: Any) -> bool:
    """Return whether the application receives `task_success` or `task_postrun` for a task."""
    connected = task_success.receivers + task_postrun.receivers
    if not connected:
        return False
    checked, found = vars(task).get(_CACHED, (None, False))
    if checked != connected:
        receivers = _receivers_of(task_success, task) + _receivers_of(task_postrun, task)
        found = not all(_module_of(each).startswith(_INDIFFERENT) for each in receivers)
        vars(task)[_CACHED] = connected, found
    return bool(found)


def _receivers_of(signal: Any, task: Any) -> list[Any]:
    """If Celery lacks the private method, every receiver counts as the application's."""
    select = getattr(signal, "_live_receivers", None)
    return list(signal.receivers if select is None else select(task))


def _module_of(receiver: Any) -> str:
    return f"{getattr(receiver, '__module__', '')}."
