"""Stops a poison task: one that crashes its process or worker each time that it runs.

A crashed worker cannot report anything, so a run of a redelivered task is counted before it starts,
and uncounted if it is requeued voluntarily. The count is in the cluster's result store. The
broker's delivery count will not do, because it includes voluntary requeues, and the innocent tasks
that a crashed worker had prefetched.

A first delivery costs nothing, so a crash of the whole worker during that run is not counted.
"""

from __future__ import annotations

import logging
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Final

from broker.errors import RaftMQError
from kombu_transport.errors import BrokerUnavailable
from kombu_transport.message import Message

logger = logging.getLogger(__name__)

KEY_PREFIX: Final = "raftmq-crashes-"
KEEP_S: Final = 7 * 86_400
"""A count is kept for this long after the task's last run."""
TIMEOUT_S: Final = 5.0
WARN_EVERY: Final = 10  #: deliveries


class CrashCounter:
    """If the cluster cannot count a run, the task still runs."""

    def __init__(self, limit: int) -> None:
        """limit: 0 turns the counting off."""
        self._limit = limit

    def is_at_limit(self, message: Message) -> bool:
        """Whether a redelivered task must not run again."""
        deliveries, headers = message.delivery.count, message.headers
        if not message.is_task:
            return False
        if deliveries % WARN_EVERY == 0:
            text = "Task %s[%s] was delivered %d times. It may be crashing its workers."
            logger.warning(text, headers["task"], headers["id"], deliveries)
        if not self._limit or deliveries <= self._limit:
            return False
        is_at_limit = False
        with _logging_errors(message):
            crashes = int(message.client.results.get(_key(message), timeout=TIMEOUT_S) or 0)
            is_at_limit = crashes >= self._limit and not _has_delivery_limit(message)
        message.is_counted_as_crash = is_at_limit  # so that the finalizer removes the count
        return is_at_limit

    def count_run(self, message: Message) -> None:
        """Count a run as a crash, until it turns out otherwise."""
        if self._limit and not message.is_counted_as_crash:
            with _logging_errors(message):
                message.client.results.increment(_key(message), ttl=KEEP_S, timeout=TIMEOUT_S)
                message.is_counted_as_crash = True

    def confirm_crash(self, message: Message) -> None:
        """Keep a run's count, because its process has crashed and the task is requeued."""
        self.count_run(message)
        message.is_counted_as_crash = False

    def uncount_run(self, message: Message) -> None:
        """Take back a run's count, because the task is requeued voluntarily."""
        if message.is_counted_as_crash:
            message.is_counted_as_crash = False
            with _logging_errors(message):
                if message.client.results.increment(_key(message), -1, timeout=TIMEOUT_S) <= 0:
                    message.client.results.delete(_key(message), timeout=TIMEOUT_S)

    def forget(self, message: Message) -> None:
        """Remove the count of a message that will not be delivered again."""
        if message.is_counted_as_crash:
            message.is_counted_as_crash = False
            with _logging_errors(message):  # unlike a deletion, this does not wait for a commit
                message.client.results.put_nowait(_key(message), b"", ttl=0.001)


def _key(message: Message) -> str:
    envelope = message.delivery.message
    return f"{KEY_PREFIX}{envelope.shard}-{envelope.queue}-{envelope.id}"


def _has_delivery_limit(message: Message) -> bool:
    """Whether the queue has an explicit limit, which takes precedence; -1 means unlimited."""
    client = message.client
    return any(
        "delivery-limit" in queue["settings"] or "x-delivery-limit" in queue["arguments"]
        for queue in client.inspect("queues")
        if (queue["vhost"], queue["name"]) == (client.address.vhost, message.delivery.queue)
    )


@contextmanager
def _logging_errors(message: Message) -> Iterator[None]:
    try:
        yield
    except (RaftMQError, BrokerUnavailable) as error:
        logger.warning("Cannot count the crashes of task %s: %s", message.headers.get("id"), error)
