"""Records a run as failed if it stores `FAILURE` itself and then raises `Ignore`.

Applications do that to store a failure with their own data, which Celery would overwrite. Only the
process that ran the task knows what it stored, so the exception carries that to the main process.
"""

from collections.abc import Mapping
from typing import Any, Final

from celery import states
from celery._state import get_current_worker_task
from celery.exceptions import Ignore
from celery.utils.saferepr import saferepr

from broker.wire.task_ends import REPLACED_TEXT, EndState
from kombu_transport.worker.recording.records import record_run, unwrap_error

STORED_FAILURE: Final = "raftmq_stored_failure"
"""An attribute of the request, with the stored value, and of `Ignore`, with its description."""
TEXT_MAX: Final = 10_000
"""Maximum length of a description. The history truncates it further, after redacting it."""


def note_stored_state(context: Any, task_id: Any, state: Any, value: Any) -> None:
    """Remember whether the last state that the current run has stored for itself is `FAILURE`."""
    if state != states.FAILURE:
        if hasattr(context, STORED_FAILURE) and context.id == task_id:
            delattr(context, STORED_FAILURE)
    elif (task := get_current_worker_task()) is not None and task.request.id == task_id:
        setattr(task.request, STORED_FAILURE, value)  # the call may not pass the request


def attach_stored_failure(context: Any, error: BaseException) -> None:
    """Add the failure that a run has stored to the `Ignore` that ends it."""
    # A chord's part stays ignored. It has not been counted, so a retry could not repair the chord.
    if not (isinstance(error, Ignore) and hasattr(context, STORED_FAILURE)) or context.chord:
        return
    if error.args != (REPLACED_TEXT,):
        name, message = _describe(getattr(context, STORED_FAILURE))
        setattr(error, STORED_FAILURE, (name, message[:TEXT_MAX]))


def _describe(value: Any) -> tuple[str, str]:
    parts: object
    if isinstance(value, BaseException):
        name, parts = type(value).__name__, value.args
    elif isinstance(value, Mapping) and isinstance(value.get("exc_type"), str):
        name, parts = value["exc_type"], value.get("exc_message", ())
    else:
        name, parts = Ignore.__name__, () if value is None else (value,)
    lines = parts if isinstance(parts, list | tuple) else (parts,)
    return name, "\n".join(e if isinstance(e, str) else saferepr(e, TEXT_MAX) for e in lines)


def record_stored_failure(request: Any, info: Any) -> bool:
    """Record the failure that an `ExceptionInfo` carries, and return whether it has one."""
    error = unwrap_error(info)
    if not (isinstance(error, Ignore) and STORED_FAILURE in vars(error)):
        return False
    name, message = getattr(error, STORED_FAILURE)
    traceback = str(info.traceback or "")
    # As an exception, because a string would be kept even with `keep_arguments=False`.
    record_run(
        request, EndState.FAILURE, error=Exception(message), traceback=traceback, error_name=name
    )
    return True
