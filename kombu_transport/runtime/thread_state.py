"""Manages the per-thread state of Celery and Django where RaftMQ runs application code.

Both frameworks do this only around their own tasks and requests.
"""

import logging
import sys
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from typing import Any

lazy from celery import _state

logger = logging.getLogger(__name__)


@contextmanager
def as_current_task(task: Any, request: Any) -> Iterator[None]:
    """Make `task` this thread's current task, so that it is the parent of the tasks it sends."""
    with ExitStack() as undo:
        # A worker warns at startup if Celery lacks this name; see `internals`.
        if (tasks := getattr(_state, "_task_stack", None)) is not None:
            tasks.push(task)
            undo.callback(tasks.pop)
        task.request_stack.push(request)
        undo.callback(task.request_stack.pop)
        yield


class CallerState:
    """This thread's application and tasks. Other threads can enter it, also at the same time."""

    def __init__(self) -> None:
        self._app, self._stack = _state.get_current_app(), getattr(_state, "_task_stack", None)
        running = [_state.get_current_task()] if self._stack is None else self._stack.stack
        self.tasks = [(task, task.request) for task in running if task is not None]

    def identify_threads_by(self, key: Callable[[], object]) -> None:
        """Set the function with which Celery finds a thread's part of these tasks' stacks."""
        for stack in (self._stack, *(task.request_stack for task, _ in self.tasks)):
            if stack is not None:
                stack.__ident_func__ = key

    def __enter__(self) -> None:
        self._app.set_current()
        for task, request in self.tasks:
            if self._stack is not None:
                self._stack.push(task)
            task.request_stack.push(request)

    def __exit__(self, *_: object) -> None:
        for task, _request in reversed(self.tasks):
            task.request_stack.pop()
            if self._stack is not None:
                self._stack.pop()


@contextmanager
def renewed_connections(*, reuse: bool) -> Iterator[None]:
    """Close this thread's Django database connections before and after the block.

    Django never reopens a connection that the server has closed, or returns one to its pool, unless
    this is done. With `reuse`, working connections stay open for `CONN_MAX_AGE`, as in a request.
    """
    _close_connections(reuse)
    try:
        yield
    finally:
        _close_connections(reuse)


def django_connections() -> list[Any]:
    """Return this thread's Django database connections, without importing Django."""
    connections = getattr(sys.modules.get("django.db"), "connections", None)
    if connections is None or not sys.modules["django.conf"].settings.configured:
        return []
    return list(connections.all(initialized_only=True))


def _close_connections(reuse: bool) -> None:
    try:
        for connection in django_connections():
            if not reuse:
                connection.close()
            elif not connection.in_atomic_block:
                connection.close_if_unusable_or_obsolete()
    except Exception as error:  # noqa: BLE001  from any driver; Django drops it anyway
        logger.debug("cannot close a database connection: %s", error)
