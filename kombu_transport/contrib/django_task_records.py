"""Stores what `django.tasks` reports of a task and Celery does not: arguments, times and attempts.

A record stays in the result store while its task waits and runs, then expires with the result.
"""

from __future__ import annotations

import json
import logging
import time
from datetime import datetime
from typing import Any, Final

import msgspec
from django.utils import timezone as django_time

from broker.errors import RaftMQError

logger = logging.getLogger(__name__)

KEY: Final = "django-task-"
"""The record of a task has this key, followed by the task's id."""
UNFINISHED_S: Final = 86_400.0
"""An unfinished task's record is kept at least this long after the task became due or started. It
must expire eventually, because a task that is purged or revoked never runs."""
SHORT_RUN_S: Final = 60.0
"""A record may expire this much earlier than its result, which saves short tasks a request."""


class TaskRecord(msgspec.Struct, kw_only=True):
    """What is stored of a task, and sent to the worker."""

    task: str  #: the path of the Django task, as in `shop.tasks.pay`
    backend: str  #: the alias in `TASKS`
    queue_name: str
    priority: int
    run_after: datetime | None = None
    args: list[Any]
    kwargs: dict[str, Any]
    enqueued_at: datetime
    started_at: datetime | None = None
    last_attempted_at: datetime | None = None
    worker_ids: list[str] = []
    #: The class of the exception that the last attempt raised. Celery stores a wrapper or a base
    #: class instead if the exception cannot be pickled.
    error_class: str = ""


def _encode(record: TaskRecord) -> bytes:
    try:
        return msgspec.json.encode(record)
    except UnicodeEncodeError:  # a lone surrogate, as in a file name that is not UTF-8
        return json.dumps(msgspec.to_builtins(record)).encode()


def decode_record(data: bytes) -> TaskRecord:
    return msgspec.convert(json.loads(data), TaskRecord)


def store(app: Any, id: str, record: TaskRecord) -> None:
    """Store the record of an unfinished task, for long enough that the task can wait and run."""
    data, ttl = _encode(record), _unfinished_ttl(app)
    if ttl and (run_after := to_aware(record.run_after)) is not None:
        ttl += max(0.0, run_after.timestamp() - time.time())
    app.backend.ensured(lambda results: results.put(KEY + id, data, ttl=ttl, unless_final=False))


def _unfinished_ttl(app: Any) -> float:
    """Return the seconds to keep the record of a task that is due; 0 if results never expire."""
    return max(float(app.backend.expires), UNFINISHED_S) if app.backend.expires else 0.0


def store_finished(app: Any, id: str, record: TaskRecord, ran_s: float) -> None:
    """Let the record of a finished task expire with its result, and store the class of its error.

    The task has run, so a failure here is only logged: it must not fail or repeat the task.
    """
    backend = app.backend
    ttl = float((backend.failure_expires if record.error_class else backend.expires) or 0)
    try:
        if record.error_class:
            backend.client.results.put(KEY + id, _encode(record), ttl=ttl, unless_final=False)
        elif ttl != _unfinished_ttl(app) or ran_s > SHORT_RUN_S:
            backend.client.results.expire(KEY + id, ttl)
    except RaftMQError as error:
        logger.warning("cannot update the record of Django task %s: %s", id, error)


def to_aware(moment: datetime | None) -> datetime | None:
    if moment is None or moment.tzinfo is not None:
        return moment
    aware: datetime = django_time.make_aware(moment)
    return aware
