"""Tracks each running task's latest unconfirmed state, so that the task can wait for it.

A task waits before it publishes or ends, because either may prompt another process to read the
state. Applications on other brokers use this module too, so it must not import the rest of RaftMQ.
"""

import threading
from typing import Any, Final, Protocol

from celery._state import get_current_worker_task
from celery.utils.threads import get_ident

from kombu_transport.runtime.task_threads import acts_for_task


class PendingState(Protocol):
    def settle(self) -> None:
        """Wait until the write has succeeded or failed."""

    def repeat_if_failed(self) -> None:
        """Store the state synchronously, unless the settled write has stored it."""

    def abandon(self) -> None:
        """Never retry the write in another session."""


OWN_THREAD: Final = "raftmq_own_thread"
"""The request attribute with the thread of a run whose code also runs in other threads."""

_IS_FORKED: Final = "raftmq_is_forked"

_latest: Final[dict[Any, PendingState]] = {}
"""Keyed by thread or greenlet. A run's states are stored in order, so the latest is enough."""


def is_current_run(request: Any) -> bool:
    """Return whether a worker is running this request in the current thread and process."""
    task = get_current_worker_task()
    if task is None or task.request is not request:
        return False
    return not (request.is_eager or hasattr(request, _IS_FORKED))


def _run_key() -> Any:
    task = get_current_worker_task()
    return get_ident() if task is None else getattr(task.request, OWN_THREAD, None) or get_ident()


def track_progress(write: PendingState) -> None:
    _latest[_run_key()] = write


def latest_progress() -> Any:
    """Return the current task's latest write, or None."""
    return _latest.get(_run_key()) if _latest else None


def abandon_progress() -> None:
    """Stop tracking the current task's latest write, because another state replaces it."""
    if _latest and (own := _latest.pop(_run_key(), None)) is not None:
        own.abandon()


def confirm_progress() -> None:
    """Wait until the current task's states are stored. Raises the result backend's errors."""
    if not _latest:
        return
    if (own := latest_progress()) is not None:
        own.settle()
        abandon_progress()  # only now, because a soft time limit can interrupt the wait
        own.repeat_if_failed()
    elif get_current_worker_task() is None and acts_for_task() and not _is_own_thread():
        for write in list(_latest.values()):  # it is unknown which task the thread works for
            write.settle()


def _is_own_thread() -> bool:
    """A log handler can publish in one of RaftMQ's threads, on which the writes depend."""
    return threading.current_thread().name.startswith("raftmq")


def reset_progress_after_fork() -> None:
    """A task's child process inherits its request, but can exit without waiting for any write."""
    _latest.clear()
    if (task := get_current_worker_task()) is not None:
        setattr(task.request, _IS_FORKED, True)
