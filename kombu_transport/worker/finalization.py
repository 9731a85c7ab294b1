"""One task on its way through the finalizer, and the context in which user code sees it."""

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

logger = logging.getLogger(__name__)


class Action(Enum):
    """What the finalizer does with a task after it has checked the evidence."""

    STORE = auto()  #: store the final state, call the callbacks, and settle the message
    SETTLE = auto()  #: the task has a state already, so only settle the message
    REQUEUE = auto()  #: the broker delivers the message again after a delay of its own
    PASS_ON = auto()  #: release the message after a while, so that another worker gets it
    NOTHING = auto()  #: a run in this worker has taken over the message


class Signal(Enum):
    """Which of Celery's signals and events announces the final state."""

    FAILURE = auto()
    REVOKED = auto()
    NONE = auto()


@dataclass(slots=True, eq=False)
class Finalization:
    """What is to be stored for a task. The check of the evidence may change it."""

    request: Any
    state: str
    result: Any  #: an exception, unless the state is SUCCESS
    calls_errbacks: bool
    signal: Signal
    discard: Callable[[], object] | None = None  #: settles the message instead of an ack
    traceback: str | None = None
    unsent: list[Callable[[], object]] | None = None  #: each sends a task that follows a success


def exception_info(error: BaseException) -> Any:
    """Return Celery's `ExceptionInfo` for an error that was not raised."""
    try:
        raise error
    except type(error):
        return ExceptionInfo()


@contextmanager
def task_context(request: Any) -> Iterator[None]:
    """Make a request's task the current task, as it is for the callbacks of a task that runs."""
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
    """Close Django's connections of this thread, as Celery does around each task. The main process
    rarely uses them, so the database would close them first."""
    if (database := sys.modules.get("django.db")) is None:
        return
    if not sys.modules["django.conf"].settings.configured:
        return
    try:
        database.connections.close_all()
    except Exception as error:  # noqa: BLE001  of any driver; Django has dropped the connection
        logger.debug("cannot close a database connection: %s", error)
