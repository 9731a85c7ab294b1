"""Storage for the `django.tasks` data that Celery omits: arguments, timestamps and attempts.

A record stays in the result store while its task is queued or running, and then expires with the
result.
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
"""Key prefix of a task record. The task id follows it."""
UNFINISHED_S: Final = 86_400.0
"""Minimum lifetime in seconds of an unfinished task's record, counted from its due or start time.
The record must expire eventually, because a purged or revoked task never runs.
"""
SHORT_RUN_S: Final = 60.0
"""Run time in seconds up to which a finished task's record may keep its original expiry time.

The record then expires slightly before the result, but a short task saves one request.
"""


class TaskRecord(msgspec.Struct, kw_only=True):
    """The details of a Django task, which are both stored and sent to the worker."""

    task: str  #: import path of the Django task, such as `shop.tasks.pay`
    backend: str  #: backend alias in the `TASKS` setting
    queue_name: str
    priority: int
    run_after: datetime | None = None
    args: list[Any]
    kwargs: dict[str, Any]
    enqueued_at: datetime
    started_at: datetime | None = None
    last_attempted_at: datetime | None = None
    worker_ids: list[str] = []
    #: Class of the exception raised by the last attempt. If an exception cannot be pickled,
    #: Celery's result contains only a wrapper or a base class.
    error_class: str = ""


def _encode(record: TaskRecord) -> bytes:
    try:
        return msgspec.json.encode(record)
    except UnicodeEncodeError:  # a lone surrogate, for example from a non-UTF-8 file name
        return json.dumps(msgspec.to_builtins(record)).encode()


def decode_record(data: bytes) -> TaskRecord:
    return msgspec.convert(json.loads(data), TaskRecord)


def store(app: Any, id: str, record: TaskRecord) -> None:
    """Store an unfinished task's record, with a TTL long enough for the task to wait and run."""
    data, ttl = _encode(record), _unfinished_ttl(app)
    if ttl and (run_after := to_aware(record.run_after)) is not None:
        ttl += max(0.0, run_after.timestamp() - time.time())
    app.backend.ensured(lambda results: results.put(KEY + id, data, ttl=ttl, unless_final=False))


def _unfinished_ttl(app: Any) -> float:
    """Return the record TTL in seconds for a task that is due, or 0 if results never expire."""
    return max(float(app.backend.expires), UNFINISHED_S) if app.backend.expires else 0.0


def store_finished(app: Any, id: str, record: TaskRecord, ran_s: float) -> None:
    """Give a finished task's record the same TTL as its result, and store its exception class.

    Errors are only logged, because the task has already run and must not fail or be repeated.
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
