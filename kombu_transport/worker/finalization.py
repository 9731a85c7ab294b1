"""The state of a task that is being finalized, and the context for its callbacks."""

from __future__ import annotations

import logging
import sys
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from enum import Enum, auto
from typing import Any

from billiard.einfo import ExceptionInfo
from celery._state import _task_stack

from broker.wire.task_ends import EndState

logger = logging.getLogger(__name__)


class Action(Enum):
    """What the finalizer does with a task after checking whether it already has an outcome."""

    STORE = auto()  #: store the final state, run callbacks and acknowledge the message
    COMPLETE = auto()  #: finish the work of a run that has claimed its success
    SETTLE = auto()  #: only acknowledge the message, because the task already has a state
    REQUEUE = auto()  #: requeue the message, which the broker redelivers after a delay
    PASS_ON = auto()  #: release the message after a delay, so that another worker gets it
    NOTHING = auto()  #: do nothing, because a run in this worker has adopted the message


class Signal(Enum):
    """Specifies which Celery signal and event announce a final state."""

    FAILURE = auto()
    REVOKED = auto()
    NONE = auto()


@dataclass(slots=True, eq=False)
class Finalization:
    """The final state to store for a task. The checks in `evidence` may modify it."""

    request: Any
    state: str
    result: Any  #: an exception, unless the state is SUCCESS
    calls_errbacks: bool
    signal: Signal
    discard: Callable[[], object] | None = None  #: called instead of acknowledging the message
    explanation: str = ""  #: replaces the error's message in the log and the task history
    traceback: str | None = None
    #: functions that send the callbacks and chain steps that are still unsent
    unsent: list[Callable[[], object]] | None = None
    claimed: EndState = EndState.SUCCESS  #: for `Action.COMPLETE`: see `Claim.outcome`


def exception_info(error: BaseException) -> Any:
    """Build a Celery `ExceptionInfo` for an exception that was never raised."""
    try:
        raise error
    except type(error):
        return ExceptionInfo()


@contextmanager
def task_context(request: Any) -> Iterator[None]:
    """Make the request's task the current task, as Celery does for a running task's callbacks."""
    _task_stack.push(request.task)
    request.task.request_stack.push(request._context)
    _close_database_connections()
    try:
        yield
    finally:
        request.task.request_stack.pop()
        _task_stack.pop()
        _close_database_connections()


def _close_database_connections() -> None:
    """Close this thread's Django database connections, as Celery does around each task.

    The main process rarely uses them, so the database server would otherwise time them out.
    """
    if (database := sys.modules.get("django.db")) is None:
        return
    if not sys.modules["django.conf"].settings.configured:
        return
    try:
        database.connections.close_all()
    except Exception as error:  # noqa: BLE001  from any driver; Django drops it anyway
        logger.debug("cannot close a database connection: %s", error)
