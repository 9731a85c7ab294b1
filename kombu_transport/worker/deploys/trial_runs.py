"""Checks a call's arguments again after the application's hooks, which may change them.

A signal handler or a task class often removes an argument that the sender has added, such as a
tenant. A call that seems not to fit is therefore passed to the pool *on trial*. If it still does
not fit just before the task's function would run, it is released, and the worker declines it
when it returns. It cannot be declined directly, because it may have been acknowledged early.
Each call gets its own trial, because a hook can fail for one tenant, or only temporarily.
"""

from collections import deque
from collections.abc import Callable
from functools import wraps
from typing import Any, Final

from celery import signals
from celery.app.trace import task_has_custom
from celery.exceptions import Ignore

from kombu_transport.worker.deploys.signatures import call_check, overrides_call

ON_TRIAL: Final = "raftmq_on_trial"
"""The message property that marks such a call."""

_MARK: Final = "ends_trial"
_unfit: Final[deque[str]] = deque(maxlen=10_000)  #: task IDs of the latest failed trials


class FailedTrial(Ignore):
    """The arguments do not fit, and the task's function has not run."""


def start_trial(request: Any) -> bool:
    """Put a call on trial and return True, unless it is certain that it cannot run."""
    task, message = request.task, request.message
    has_hooks = (
        signals.task_prerun.has_listeners(task)
        or signals.task_received.receivers
        or task_has_custom(task, "before_start")
        or overrides_call(task)
    )
    if not (
        has_hooks and isinstance(request.args, list | tuple) and isinstance(request.kwargs, dict)
    ):
        return False
    if request.id in _unfit:
        return False
    message.properties[ON_TRIAL] = True
    return True


def record_failed_trial(message: Any) -> None:
    _unfit.append(message.headers["id"])


def run_trial(task: Any, run: Any, args: Any, kwargs: Any) -> Any:
    """Call `run`, which is the task's function, or the task if its class overrides `__call__`."""
    context, check = task.request, call_check(task).check
    context.raftmq_pending_check = check
    try:
        if run is not task or check is not getattr(task, "__header__", None):
            _check_pending(context, args, kwargs)
        elif not hasattr(task.run, _MARK):
            task.run = _checking_first(task, task.run)
        return run(*args, **kwargs)
    except TypeError as error:
        if context.raftmq_pending_check is None:
            raise
        raise FailedTrial(str(error)) from None


def _check_pending(context: Any, args: Any, kwargs: Any) -> None:
    if (check := context.get("raftmq_pending_check")) is not None:
        check(*args, **kwargs)
        context.raftmq_pending_check = None


def _checking_first(task: Any, function: Callable[..., Any]) -> Callable[..., Any]:
    @wraps(function)
    def check_and_run(*args: Any, **kwargs: Any) -> Any:
        for context in task.request_stack.stack:  # `Task.__call__` may have added one
            _check_pending(context, args, kwargs)
        return function(*args, **kwargs)

    setattr(check_and_run, _MARK, True)
    return check_and_run
