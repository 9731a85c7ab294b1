"""Recognizes the exceptions that a task declares with Celery's `throws` option."""

import re
from typing import Any, Final

from billiard.exceptions import TimeLimitExceeded, WorkerLostError
from celery.exceptions import TaskRevokedError

from broker.client import Client, TaskFilter
from broker.client.queues.messages import Found
from broker.wire.task_ends import EXPECTED

_INTERRUPTIONS: Final = (WorkerLostError, TimeLimitExceeded, TaskRevokedError)
"""Errors that the task did not raise, so that even `throws=(Exception,)` does not cover them."""
_FAILED_PART: Final = re.compile(r"Dependency (\S+) raised ")


def declares(task: Any, raised: type) -> bool:
    """Return whether a task lists an exception class, or one of its bases, in `throws`."""
    try:
        return issubclass(raised, task.throws or ()) and not issubclass(raised, _INTERRUPTIONS)
    except TypeError:  # `throws` is invalid, which Celery's tracer reports
        return False


def is_expected_chord_error(app: Any, client: Client, error: BaseException, timeout: float) -> bool:
    """Return whether the part that a `ChordError` names failed with an expected error."""
    part = _FAILED_PART.match(str(error))
    tasks = [task for task in app.tasks.values() if task.throws]
    if part is None or not tasks:
        return False
    # The part's run is recorded when its message is settled, so read the message first.
    places = [
        each for each in client.trace_task(part[1], timeout=timeout) if isinstance(each, Found)
    ]
    message = (
        client.message(places[0].queue, places[0].id, preview=0, timeout=timeout)
        if places
        else None
    )
    wanted = TaskFilter(task_id=part[1])
    runs = (
        []
        if message
        else client.tasks.history(wanted, limit=1, check_gap=False, timeout=timeout).runs
    )
    if runs and runs[0].state in (EXPECTED, "failure"):
        return runs[0].state == EXPECTED
    # A part with neither is the unsent end of a chain, and has the error of an unknown step.
    cause = error.__cause__ or app.backend.get_task_meta(part[1])["result"]
    return any(declares(t, type(cause)) for t in tasks if not message or t.name == message.task)
