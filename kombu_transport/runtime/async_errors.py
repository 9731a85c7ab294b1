"""Chooses the exception that Celery receives when an async task raises an exception group.

A task group wraps even a single error. Celery would then miss a child's `Retry`, match no error of
`autoretry_for`, and store a result from which the caller cannot restore the error. So a plain group
is unwrapped, unless the task's options name it. A subclass is an error in its own right.
"""

import logging
from typing import Any, Final

from celery._state import get_current_task, get_current_worker_task
from celery.exceptions import Ignore, Reject, Retry

logger = logging.getLogger(__name__)

_RULES: Final = ("autoretry_for", "dont_autoretry_for", "throws")


def error_for_celery(raised: BaseException) -> BaseException:
    """Return the exception to raise in the task's thread, in place of its coroutine's."""
    error = _unwrapped(raised) if isinstance(raised, BaseExceptionGroup) else raised
    task = get_current_worker_task()
    if task and isinstance(error, Retry) and error.sig is None and error.when is None:
        unsent = RuntimeError(
            f"the retry of task {task.name} was not sent. `retry()` needs the task's request, "
            "which other threads lack: use `await raftmq.aio.run_sync(self.retry)`"
        )
        return unsent.with_traceback(error.__traceback__)
    return error


def _unwrapped(group: BaseExceptionGroup[Any]) -> BaseException:
    errors = _errors_in(group)
    error = min(errors, key=_precedence)
    if not isinstance(error, Retry | Reject | Ignore):
        task = get_current_task()
        if task is None or get_current_worker_task() is None or _names(task, group):
            return group
    if len(errors) > 1:
        logger.warning(
            "An async task raised %d errors, and reports one", len(errors), exc_info=group
        )
    return error


def _errors_in(error: BaseException) -> list[BaseException]:
    if not isinstance(error, BaseExceptionGroup):
        return [error]
    if type(error) not in (ExceptionGroup, BaseExceptionGroup) and error.subgroup(Retry) is None:
        return [error]
    return [each for inner in error.exceptions for each in _errors_in(inner)]


def _precedence(error: BaseException) -> tuple[bool, bool, bool]:
    """A retry has been sent already. Otherwise, a failure comes before `Reject` and `Ignore`."""
    return not isinstance(error, Retry), isinstance(error, Ignore), isinstance(error, Reject)


def _names(task: Any, group: BaseExceptionGroup[Any]) -> bool:
    kinds = (kind for rule in _RULES for kind in getattr(task, rule, None) or ())
    return any(issubclass(kind, BaseExceptionGroup) and isinstance(group, kind) for kind in kinds)
