"""Declares many queues at once, so that the cluster writes them together.

Kombu declares one queue after the other, and waits three times for each. A worker of several
hundred queues would wait for a minute on a busy cluster.
"""

from __future__ import annotations

import logging
from collections.abc import Iterable
from concurrent.futures import ThreadPoolExecutor
from typing import Any, Final

from amqp.exceptions import AMQPError, NotFound
from kombu import Connection, Queue
from kombu.exceptions import KombuError

import kombu_transport.require_broker  # noqa: F401
from broker.errors import RaftMQError

AT_ONCE: Final = 32
"""Number of queues that are declared at the same time."""
MANY: Final = 8
"""If a worker has fewer queues, Kombu declares them."""

log = logging.getLogger(__name__)


def declare_queues(connection: Connection, queues: Iterable[Queue]) -> None:
    """Declare queues with their exchanges and bindings. Raise the first error of a queue.

    connection: any `kombu.Connection` to `raftmq://`.
    """

    def declare(queue: Queue) -> None:
        with connection.channel() as channel:
            queue(channel).declare()

    connection.ensure_connection(max_retries=1)
    with ThreadPoolExecutor(AT_ONCE, "declare") as pool:
        for done in [pool.submit(declare, queue) for queue in queues]:
            done.result()


def declare_for_worker(instance: Any, **_: Any) -> None:
    """Declare the queues of a Celery worker before it consumes.

    The worker declares them again later. That writes nothing, and reports errors as usual. If the
    last queue exists already, assume that all queues do, and declare none.
    """
    queues = [queue for queue in instance.app.amqp.queues.consume_from.values() if queue.exchange]
    if len(queues) < MANY:
        return
    try:
        with instance.app.connection_for_read() as connection:
            try:
                connection.default_channel.queue_declare(queues[-1].name, passive=True)
            except NotFound:
                declare_queues(connection, queues)
    except (AMQPError, KombuError, RaftMQError, OSError) as error:
        log.debug("the worker declares its queues one by one: %s", error)
