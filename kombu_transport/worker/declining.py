"""Returns a task to its queue if this worker's code cannot run it, as during a rolling deploy."""

from __future__ import annotations

import inspect
import logging
from hashlib import blake2b
from typing import Any, Final

from celery.exceptions import InvalidTaskError, NotRegistered

from broker.wire.set_aside import WaitCause

logger = logging.getLogger(__name__)

_DEFAULT_STRATEGY: Final = "celery.worker.strategy:default"


class UnfitArguments(InvalidTaskError):
    """Raised while building a request, so that Celery does not pass the task to the pool."""


def code_version(app: Any) -> int:
    """Return a hash that is equal for workers that accept the same calls."""
    tasks = sorted(
        (name, str(inspect.signature(check)) if (check := _argument_check(task)) else "")
        for name, task in app.tasks.items()
    )
    digest = blake2b(repr(tasks).encode(), digest_size=6).digest()
    return int.from_bytes(digest, "little") + 1


def _argument_check(task: Any) -> Any:
    """Return the function with which `apply_async` checks a task's arguments, or None."""
    is_checked = task.typing and task.Strategy == _DEFAULT_STRATEGY
    return getattr(task, "__header__", None) if is_checked else None


def check_arguments(request: Any) -> None:
    """Raise `UnfitArguments` if a request's arguments do not fit its task."""
    if (check := _argument_check(request.task)) is not None:
        try:
            check(*request.args, **request.kwargs)
        except TypeError as error:
            raise UnfitArguments(str(error)) from None


def decline(message: Any, error: BaseException) -> bool:
    """Return a task to the queue if `error` means that other code may run it.

    The result is false if the task must fail here instead.
    """
    lifecycle, name = message.lifecycle, message.headers["task"]
    if isinstance(error, UnfitArguments):
        cause, why = WaitCause.ARGUMENTS, f"does not accept its arguments ({error})"
    elif name not in lifecycle.consumer.strategies and message.may_decline:
        cause, why = WaitCause.UNREGISTERED, "has not registered it"
    else:
        return False
    logger.info(
        "Task %s[%s] was returned to the queue: this worker %s", name, message.headers["id"], why
    )
    message.decline(cause, lifecycle.unknown_task_wait)
    return True


def not_registered(name: str, wait_s: float) -> NotRegistered:
    """Return the error for a task that no connected worker has registered."""
    if wait_s:
        advice = f"no worker registered it within unknown_task_wait ({wait_s:g} s)"
    else:
        advice = "set the transport option unknown_task_wait to let such tasks wait for a deploy"
    return NotRegistered(name, advice)
