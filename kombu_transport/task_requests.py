"""Adds to what Celery's workers do with a task: to the requests that their main process handles."""

from __future__ import annotations

from functools import cache
from typing import Any

from kombu.utils.imports import symbol_by_name


def extend_requests(app: Any, part: type) -> None:
    """Give the requests of all tasks of a worker's application this part, a subclass of Celery's
    `Request`. Call it before the worker receives tasks."""
    for task in app.tasks.values():
        task.Request = extended(symbol_by_name(task.Request), part)


@cache
def extended(kind: type, part: type) -> type:
    """Return a class with this part. kind: Celery's class, or one of the application."""
    return kind if issubclass(kind, part) else type(kind.__name__, (part, kind), {})
