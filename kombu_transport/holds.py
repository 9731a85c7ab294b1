"""`Hold`, and what a worker tells the broker for the limits of keys.

the pool accepts a task that a rate counts --> the broker begins the window of its start
the task raises `Hold` ---------------------> its message returns, and its key waits
"""

from __future__ import annotations

import logging
from contextlib import suppress
from datetime import datetime, timedelta, timezone
from email.utils import parsedate_to_datetime
from typing import Any, Final, NoReturn

from celery._state import get_current_worker_task
from celery.exceptions import Ignore
from celery.worker.request import Request
from celery.worker.state import task_ready

from broker.client.queues.keys import hold_ms_of
from kombu_transport.message import Message
from kombu_transport.task_records import error_in
from kombu_transport.task_requests import extend_requests

logger = logging.getLogger(__name__)

_MAY_HOLD: Final = "may_hold"
"""A property of a running task's request: its worker and the cluster know `Hold`."""
_OVERRIDE: Final = "override_max_retries"
"""Where `retry` leaves its `max_retries`. `autoretry_for` would use that in all later runs."""


class Hold(Ignore):
    """Raise this in a task to let its key wait, while the other keys of the queue go on.

    The task returns to its place, and runs again after the hold. That is no retry and no delivery
    that a limit counts, and `autoretry_for` lets it pass. A task without a key holds all of them
    that its queue has.

    seconds: up to 31 days; a number, a `timedelta`, or the header `Retry-After`: seconds or a date.

    If the worker cannot hold a key, for example with another broker, the task is retried after so
    many seconds instead: then this raises `Retry`.
    """

    def __init__(self, seconds: float | str | timedelta) -> None:
        self.seconds = _seconds_in(seconds)
        super().__init__(self.seconds)
        task = get_current_worker_task()
        request = None if task is None else task.request
        if request is None or request.called_directly or request.is_eager:
            return
        if not (request.properties or {}).get(_MAY_HOLD):
            _retry(task, self.seconds)


def _retry(task: Any, seconds: float) -> NoReturn:
    """Retry the running task, however often it was retried before."""
    before = vars(task).get(_OVERRIDE)
    try:
        raise task.retry(countdown=seconds, max_retries=task.request.retries + 1)
    finally:
        if before is None:
            vars(task).pop(_OVERRIDE, None)
        else:
            setattr(task, _OVERRIDE, before)


def _seconds_in(value: Any) -> float:
    if isinstance(value, str):
        with suppress(ValueError, OverflowError):  # it is no date
            at = parsedate_to_datetime(value)
            value = at.replace(tzinfo=at.tzinfo or timezone.utc) - datetime.now(timezone.utc)
    if isinstance(value, timedelta):
        value = value.total_seconds()
    try:
        seconds = max(float(value), 0.0)  # a time that was computed may be over already
    except (TypeError, ValueError):
        seconds = value
    return hold_ms_of(seconds) / 1000


def follow_keys(app: Any) -> None:
    """Let the requests of a worker's application report starts and holds. Call it after all else
    that extends them, because a task that holds its key has not ended."""
    extend_requests(app, KeyedRequest)


class KeyedRequest(Request):
    """The part of a request that reports the start of its task, and a `Hold`."""

    def __init__(self, message: Any, *args: Any, **kwargs: Any) -> None:
        if isinstance(message, Message) and message.may_hold:
            message.properties[_MAY_HOLD] = True
        super().__init__(message, *args, **kwargs)

    def on_accepted(self, *args: Any, **kwargs: Any) -> None:
        super().on_accepted(*args, **kwargs)
        if isinstance(self._message, Message):
            self._message.start()

    def on_failure(self, exc_info: Any, *args: Any, **kwargs: Any) -> Any:
        error = error_in(exc_info)
        if not isinstance(error, Hold) or self._already_revoked or self._already_cancelled:
            return super().on_failure(exc_info, *args, **kwargs)
        task_ready(self)
        logger.info("Task %s[%s] holds its key for %g s", self.name, self.id, error.seconds)
        self._message.hold(error.seconds)
        self.acknowledged = True
        self.send_event("task-rejected", requeue=True)
        return None
