"""Keeps the message of a permanently failed task in the queue `celery.failed`.

This needs no dead-letter exchange, and also works for early-acknowledged tasks. The dead letter is
published before the task is acknowledged, and a second one for the same run is deduplicated.
"""

from __future__ import annotations

import logging
import time
from typing import Any

from amqp.exceptions import AMQPError
from billiard.exceptions import Terminated, WorkerLostError
from celery.app.task import Task
from celery.exceptions import Ignore, Reject, Retry
from kombu import Queue
from kombu.exceptions import KombuError

from broker.wire.queues import DEATHS, FAILED_TASKS, Reason
from kombu_transport.channel import Channel
from kombu_transport.envelope import DEDUPLICATION_ID, DEDUPLICATION_WINDOW
from kombu_transport.message import FENCING_TOKEN

logger = logging.getLogger(__name__)

NOT_KEPT = frozenset({"compression", FENCING_TOKEN, DEDUPLICATION_WINDOW})
"""Headers that concern only the message that the worker has received."""
UNFINISHED = (Retry, Ignore, Reject, Terminated, MemoryError, SystemExit, KeyboardInterrupt)
"""After these errors a task has not failed: Celery retries, revokes or returns it."""


def keeps_failed(app: Any) -> bool:
    """Whether the application has called `safe_defaults` with `keep_failed`."""
    return bool(getattr(app, "raftmq_keeps_failed", False))


def retries_on_worker_lost(task: Any) -> bool:
    """Celery ignores this option before 5.7, although a task can have the attribute."""
    return hasattr(Task, "retry_on_worker_lost") and bool(task.retry_on_worker_lost)


def has_failed_permanently(task: Any, message: Any, error: BaseException) -> bool:
    """Return whether Celery will not run the task again after this error."""
    if not isinstance(error, WorkerLostError):
        return not isinstance(error, UNFINISHED)
    if retries_on_worker_lost(task):
        most = task.max_retries
        return most is not None and (message.headers.get("retries") or 0) >= most
    return not (task.acks_late and task.reject_on_worker_lost)


def keep(app: Any, message: Any) -> None:
    """Publish the message of a failed task as a dead letter, or log why that is impossible."""
    try:
        publish_dead_letter(app, message)
    except (KombuError, AMQPError, OSError) as error:
        task, id = message.headers.get("task"), message.headers.get("id")
        logger.error("cannot keep the failed task %s[%s] in %s: %s", task, id, FAILED_TASKS, error)


def publish_dead_letter(app: Any, message: Any, reason: Reason = Reason.REJECTED) -> None:
    properties = message.properties
    with app.producer_pool.acquire(block=True) as producer:
        producer.publish(
            message.body,
            routing_key=FAILED_TASKS,
            declare=[Queue(FAILED_TASKS, routing_key=FAILED_TASKS)],
            headers=letter_headers(message, reason),
            content_type=message.content_type,
            content_encoding=message.content_encoding,
            priority=properties.get("priority"),
            correlation_id=properties.get("correlation_id"),
            reply_to=properties.get("reply_to"),
            retry=True,
            retry_policy=app.conf.task_publish_retry_policy,
        )


def letter_headers(message: Any, reason: Reason = Reason.REJECTED) -> dict[str, Any]:
    """Return the headers of a dead letter. If it runs again, it has all its retries again."""
    headers = {name: value for name, value in message.headers.items() if name not in NOT_KEPT}
    info, queue = message.delivery_info, _queue_of(message)
    earlier = [each for each in headers.get(DEATHS) or () if isinstance(each, dict)]
    same = [each for each in earlier if each.get("queue") == queue]
    count = 1 + sum(each["count"] for each in same if isinstance(each.get("count"), int))
    death = {
        "count": count,
        "reason": reason.value,
        "queue": queue,
        "time": int(time.time()),
        "exchange": info.get("exchange") or "",
        "routing-keys": [info.get("routing_key") or ""],
    }
    return {
        **headers,
        "retries": 0,
        "eta": None,
        "expires": None,
        DEATHS: [death, *(each for each in earlier if each not in same)],
        DEDUPLICATION_ID: f"{headers.get('id')} {count}",
    }


def _queue_of(message: Any) -> str:
    """Return the queue from which a message came."""
    info, channel = message.delivery_info, message.channel
    queue = channel.queue_of(info["consumer_tag"]) if isinstance(channel, Channel) else ""
    return queue or info.get("routing_key") or ""
