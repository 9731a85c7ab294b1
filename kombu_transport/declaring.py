"""Concurrent queue declaration, which lets the cluster commit many declarations together.

Kombu declares queues sequentially, with three round trips each. On a busy cluster, a worker with
several hundred queues would take a minute to start.
"""

import logging
from collections.abc import Iterable
from concurrent.futures import ThreadPoolExecutor
from typing import Any, Final

from amqp.exceptions import AMQPError, NotFound
from kombu import Connection, Queue
from kombu.exceptions import KombuError
from kombu.transport.base import RABBITMQ_QUEUE_ARGUMENTS, to_rabbitmq_queue_arguments

import kombu_transport.require_broker  # noqa: F401
from broker.errors import RaftMQError
from broker.wire.plain_values import plain

CONCURRENCY: Final = 32
"""Number of queues that are declared concurrently."""
QUEUES_MIN: Final = 8
"""Minimum number of queues for concurrent declaration. Below it, Kombu declares them as usual."""

log = logging.getLogger(__name__)


def arguments_of(queue: Queue) -> dict[str, Any]:
    """Return the arguments with which Kombu declares a queue, including its shortcuts."""
    shortcuts = {name: getattr(queue, name, None) for name in RABBITMQ_QUEUE_ARGUMENTS}
    given = to_rabbitmq_queue_arguments(queue.queue_arguments or {}, **shortcuts)
    return {name: plain(value) for name, value in given.items()}


def declare_queues(connection: Connection, queues: Iterable[Queue]) -> None:
    """Declare queues concurrently, including their exchanges and bindings.

    `connection` is any `kombu.Connection` to RaftMQ. If declarations fail, the first error is
    raised.
    """

    def declare(queue: Queue) -> None:
        with connection.channel() as channel:
            queue(channel).declare()

    connection.ensure_connection(max_retries=1)
    with ThreadPoolExecutor(CONCURRENCY, "declare") as pool:
        for done in [pool.submit(declare, queue) for queue in queues]:
            done.result()


def declare_for_worker(instance: Any, **_: Any) -> None:
    """Declare a Celery worker's queues concurrently before it starts consuming.

    The worker later redeclares them, which writes nothing and reports errors in the usual way. If
    the last queue already exists, all queues are assumed to exist and this step is skipped.
    """
    queues = [queue for queue in instance.app.amqp.queues.consume_from.values() if queue.exchange]
    if len(queues) < QUEUES_MIN:
        return
    try:
        with instance.app.connection_for_read() as connection:
            try:
                connection.default_channel.queue_declare(queues[-1].name, passive=True)
            except NotFound:
                declare_queues(connection, queues)
    except (AMQPError, KombuError, RaftMQError, OSError) as error:
        log.debug("falling back to sequential queue declaration: %s", error)
