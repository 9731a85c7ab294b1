"""Stores a task's `RETRY` state before its retry is published.

Celery publishes first. If the retry fails before that write arrives, `RETRY` overwrites its
`FAILURE`, and the task never reaches a final state. Other result backends keep Celery's order,
because a write from inside the task could become part of the task's database transaction.
"""

from __future__ import annotations

import inspect
import logging
import traceback
from collections.abc import Callable
from functools import wraps
from typing import Any

from celery.exceptions import Retry

from kombu_transport.worker.ignored_results import is_result_ignored

logger = logging.getLogger(__name__)


def storing_state_first(retry: Callable[..., Any]) -> Callable[..., Any]:
    """Wrap `Task.retry`."""
    signature = inspect.signature(retry)

    @wraps(retry)
    def store_and_retry(self: Any, /, *args: Any, **options: Any) -> Any:
        given = signature.bind(self, *args, **options).arguments
        # With `throw=False`, the task may still succeed, and must then be able to store that.
        may_store = given.get("throw", True) or not is_result_ignored(self)
        if may_store and _will_store_retry(self, given.get("max_retries")):
            _store(self, given.get("exc"))
        return retry(self, *args, **options)

    return store_and_retry


def has_retries_left(task: Any, max_retries: int | None) -> bool:
    """Return whether the running task may retry, given the argument of `Task.retry`."""
    limit = task.max_retries if max_retries is None else max_retries
    return limit is None or task.request.retries < limit


def _will_store_retry(task: Any, max_retries: int | None) -> bool:
    request = task.request
    return (
        not (request.called_directly or request.is_eager)
        and has_retries_left(task, max_retries)
        and (task.store_errors_even_if_ignored or not is_result_ignored(task))
        and hasattr(task.backend, "mark_as_retry_early")
    )


def _store(task: Any, cause: Any) -> None:
    is_error = isinstance(cause, BaseException)
    lines = traceback.format_exception(cause) if is_error else traceback.format_stack()
    try:
        task.backend.mark_as_retry_early(task.request, Retry(exc=cause).exc, "".join(lines))
    except Exception:  # the retry must still be sent, and Celery then repeats the write
        logger.exception("cannot store the RETRY state of task %s", task.request.id)
