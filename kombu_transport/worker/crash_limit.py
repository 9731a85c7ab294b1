"""Stops a poison task: one that crashes its process or worker each time that it runs.

A crashed worker cannot report anything, so a run of a redelivered task is counted before it starts,
and uncounted if it is requeued voluntarily. The count is in the cluster's result store. The
broker's delivery count will not do, because it includes voluntary requeues, and the innocent tasks
that a crashed worker had prefetched.

The counter also has the number of runs whose worker has not reported an outcome. The next worker
that gets the task adds those to the history as crashes.

A first delivery costs nothing, so a crash of the whole worker during that run is not counted.
"""

from __future__ import annotations

import logging
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from typing import Final

from broker.errors import PreconditionFailed, RaftMQError
from broker.wire.task_ends import CRASH_ERROR, EndState, end_of
from kombu_transport.errors import BrokerUnavailable
from kombu_transport.message import Message

logger = logging.getLogger(__name__)

KEY_PREFIX: Final = "raftmq-crashes-"
KEEP_S: Final = 7 * 86_400
"""A count is kept for this long after the task's last run."""
TIMEOUT_S: Final = 5.0
WARN_EVERY: Final = 10  #: deliveries
UNREPORTED: Final = 1 << 32
"""A counter is the number of crashes, plus this for each run without a reported outcome."""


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
            counter = int(message.client.results.get(_key(message), timeout=TIMEOUT_S) or 0)
            is_at_limit = counter % UNREPORTED >= self._limit and not _has_delivery_limit(message)
            if is_at_limit and counter >= UNREPORTED:
                _record_lost_run(message)
        message.is_counted_as_crash = is_at_limit  # so that the finalizer removes the count
        return is_at_limit

    def count_run(self, message: Message) -> None:
        """Count a run as a crash, until it turns out otherwise."""
        if self._limit and not message.is_counted_as_crash:
            with _logging_errors(message):
                counter = _add(message, 1 + UNREPORTED)
                message.is_counted_as_crash = True
                if counter >= 2 * UNREPORTED:
                    _record_lost_run(message)

    def confirm_crash(self, message: Message) -> None:
        """Keep a run's count, because its process has crashed and the task is requeued."""
        was_counted, message.is_counted_as_crash = message.is_counted_as_crash, False
        if self._limit:
            with _logging_errors(message):
                _add(message, -UNREPORTED if was_counted else 1)

    def uncount_run(self, message: Message) -> None:
        """Take back a run's count, because the task is requeued voluntarily."""
        if message.is_counted_as_crash:
            message.is_counted_as_crash = False
            with _logging_errors(message):
                if _add(message, -1 - UNREPORTED) <= 0:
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


def _add(message: Message, amount: int) -> int:
    return message.client.results.increment(_key(message), amount, ttl=KEEP_S, timeout=TIMEOUT_S)


def _record_lost_run(message: Message) -> None:
    """Add the message's previous run to the history. Its worker is unknown here."""
    _add(message, -UNREPORTED)
    end = end_of(message.headers, EndState.RETRY, message.delivery.message.sent_ms)
    end.error, end.message = CRASH_ERROR, "The worker crashed or was disconnected during this run."
    with suppress(PreconditionFailed):  # the cluster is being upgraded
        message.client.tasks.record(message.delivery.queue, end, timeout=TIMEOUT_S)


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
