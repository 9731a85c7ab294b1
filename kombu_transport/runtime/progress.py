"""Tracks each running task's latest unconfirmed state, so that the task can wait for it.

A task waits before it publishes or ends, because either may prompt another process to read the
state. Applications on other brokers use this module too, so it must not import the rest of RaftMQ.
"""

from __future__ import annotations

import os
from typing import Any, Final, Protocol

from celery._state import get_current_worker_task
from celery.utils.threads import get_ident

from kombu_transport.runtime.task_threads import acts_for_task


class PendingState(Protocol):
    def settle(self) -> None:
        """Wait until the write has succeeded or failed."""

    def confirm(self) -> None:
        """Wait until the state is stored, or raise as a synchronous write would."""


_latest: Final[dict[Any, PendingState]] = {}
"""Keyed by thread or greenlet. A run's states are stored in order, so the latest is enough."""

if hasattr(os, "register_at_fork"):
    os.register_at_fork(after_in_child=_latest.clear)


def track_progress(write: PendingState) -> None:
    _latest[get_ident()] = write


def latest_progress() -> Any:
    """Return the current task's latest write, or None."""
    return _latest.get(get_ident())


def untrack_progress() -> PendingState | None:
    return _latest.pop(get_ident(), None)


def confirm_progress() -> None:
    """Wait until the current task's states are stored. Raises the result backend's errors."""
    if not _latest:
        return
    if (own := untrack_progress()) is not None:
        own.confirm()
    elif get_current_worker_task() is None and acts_for_task():  # but for which task is unknown
        for write in list(_latest.values()):
            write.settle()
