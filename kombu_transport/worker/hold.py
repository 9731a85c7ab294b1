"""`Hold`, with which a task requeues itself and pauses its fairness key."""

from __future__ import annotations

from contextlib import suppress
from datetime import datetime, timedelta, timezone
from email.utils import parsedate_to_datetime
from typing import Any, Final, NoReturn

from celery._state import get_current_worker_task
from celery.exceptions import Ignore

from broker.client.queues.keys import hold_ms_of
from kombu_transport.message import MAY_HOLD_PROPERTY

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
        if not (request.properties or {}).get(MAY_HOLD_PROPERTY):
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
