"""Keeps the tasks that failed for good as dead letters; see `safe_defaults`.

    a worker runs a task --fails for good--> its message goes to the queue `celery.failed`
                                             --> the task is acknowledged
                         --retry, ignored, rejected, worker lost--> as usual

This needs no dead-letter exchange, and also works for tasks that were acknowledged before they ran.
If the worker dies between the two steps, the task runs again, as after any such death. A second
letter of the same run is dropped as a duplicate.
"""

from __future__ import annotations

import logging
import time
from typing import Any

from amqp.exceptions import AMQPError
from billiard.exceptions import Terminated, WorkerLostError
from celery import bootsteps
from celery.exceptions import Ignore, Reject, Retry
from celery.worker.request import Request
from kombu import Queue
from kombu.exceptions import KombuError

from broker.errors import ConfigError
from broker.wire.queues import DEATHS, FAILED_TASKS, Reason
from kombu_transport.channel import Channel
from kombu_transport.envelope import DEDUPLICATION_ID, DEDUPLICATION_WINDOW
from kombu_transport.message import FENCING_TOKEN
from kombu_transport.task_records import error_in
from kombu_transport.task_requests import extend_requests

logger = logging.getLogger(__name__)

NOT_KEPT = frozenset({"compression", FENCING_TOKEN, DEDUPLICATION_WINDOW})
"""Headers that concern only the message that the worker has received."""
UNFINISHED = (Retry, Ignore, Reject, Terminated, MemoryError, SystemExit, KeyboardInterrupt)
"""After these errors a task has not failed: Celery retries, revokes or returns it."""


class KeepFailedTasks(bootsteps.StartStopStep):
    """A step of all workers of an application: it is made before they receive tasks."""

    def __init__(self, parent: Any, **options: Any) -> None:
        """Raise `ConfigError` if the worker is to consume the failed tasks: it would run those that
        fail again and again."""
        super().__init__(parent, **options)
        if FAILED_TASKS in parent.app.amqp.queues.consume_from:
            raise ConfigError(
                f"no worker may consume from {FAILED_TASKS}, which has the tasks that failed: to "
                f"run them again, use `raftmq queue redrive {FAILED_TASKS}`"
            )
        extend_requests(parent.app, KeepsFailure)


class KeepsFailure(Request):
    """The part of a request that keeps its task if it failed for good."""

    def on_failure(self, exc_info: Any, *args: Any, **kwargs: Any) -> Any:
        """Handle an error of the task."""
        if has_failed_for_good(self.task, self.message, error_in(exc_info)):
            keep(self.task.app, self.message)
        return super().on_failure(exc_info, *args, **kwargs)


def has_failed_for_good(task: Any, message: Any, error: BaseException) -> bool:
    """Return whether Celery will not run the task again after this error."""
    if not isinstance(error, WorkerLostError):
        return not isinstance(error, UNFINISHED)
    if getattr(task, "retry_on_worker_lost", False):
        most = task.max_retries
        return most is not None and (message.headers.get("retries") or 0) >= most
    return not (task.acks_late and task.reject_on_worker_lost)


def keep(app: Any, message: Any) -> None:
    """Publish the message of a failed task as a dead letter."""
    headers, properties = letter_headers(message), message.properties
    try:
        with app.producer_pool.acquire(block=True) as producer:
            producer.publish(
                message.body,
                routing_key=FAILED_TASKS,
                declare=[Queue(FAILED_TASKS, routing_key=FAILED_TASKS)],
                headers=headers,
                content_type=message.content_type,
                content_encoding=message.content_encoding,
                priority=properties.get("priority"),
                correlation_id=properties.get("correlation_id"),
                reply_to=properties.get("reply_to"),
                retry=True,
                retry_policy=app.conf.task_publish_retry_policy,
            )
    except (KombuError, AMQPError, OSError) as error:
        task, id = headers.get("task"), headers.get("id")
        logger.error("cannot keep the failed task %s[%s] in %s: %s", task, id, FAILED_TASKS, error)


def letter_headers(message: Any) -> dict[str, Any]:
    """Return the headers of a dead letter. If it runs again, it has all its retries again."""
    headers = {name: value for name, value in message.headers.items() if name not in NOT_KEPT}
    info, queue = message.delivery_info, _queue_of(message)
    earlier = [each for each in headers.get(DEATHS) or () if isinstance(each, dict)]
    same = [each for each in earlier if each.get("queue") == queue]
    count = 1 + sum(each["count"] for each in same if isinstance(each.get("count"), int))
    death = {
        "count": count,
        "reason": Reason.REJECTED.value,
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
