"""Publishes the tasks of a Celery group, or of a chord's header, in one batch.

Celery publishes the tasks one after the other and waits for each confirm. For a thousand tasks that
takes a thousand commits. Here the tasks are sent without waiting, and the call returns when all are
confirmed. Tasks without a confirm, for example because the session ended, are published again one
by one, with the retries of Celery's settings.

Celery has no hook for that. So `install` wraps one of its methods.
Other transports, and `batch_groups = False`, keep Celery's own way.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

from kombu.exceptions import OperationalError

from kombu_transport.options import parse
from kombu_transport.publishing.retries import publish_with_retries
from kombu_transport.publishing.stream import Sent, Stream

WINDOW = 256
"""Most unconfirmed tasks of a group at a time."""


def publish_in_batch(
    results: Iterator[Any], producer: Any, app: Any, options: dict[str, Any]
) -> Iterator[Any]:
    """Yield from Celery's generator, which publishes one task for each result, and then wait for
    all confirms. options: those of the group's `apply_async`."""
    if not parse(producer.connection.transport_options).batch_groups:
        yield from results
        return
    try:
        publish_with_retries(app, producer, lambda: producer.channel)  # connects
        with _streaming(producer) as stream:
            yield from results
        if lost := stream.finish():
            producer.connection.declared_entities.clear()  # a queue may have been deleted
        for sent in lost:
            publish_again(producer, sent, app, options)
    except recoverable(producer) as error:
        # A single publish raises the same error.
        raise OperationalError(str(error)) from error


@contextmanager
def _streaming(producer: Any) -> Iterator[Stream]:
    """Do not wait for confirms of messages published through the producer's channel. If the channel
    is lost, publishing on the next one waits again."""
    channel, stream = producer.channel, Stream(WINDOW)
    channel.stream = stream
    try:
        yield stream
    finally:
        channel.stream = None


def publish_again(producer: Any, sent: Sent, app: Any, options: dict[str, Any]) -> None:
    """Publish one message and wait for it. Repeat it if the connection is lost, unless
    `task_publish_retry` is off."""

    queue = None if sent.exchange else app.amqp.queues.get(sent.routing_key)

    def publish() -> None:
        if queue is not None:
            producer.maybe_declare(queue)
        producer.channel.basic_publish(*sent)

    def publish_or_repeat() -> None:
        if options.get("retry", app.conf.task_publish_retry):
            policy = {**app.conf.task_publish_retry_policy, **(options.get("retry_policy") or {})}
            producer.connection.ensure(producer, publish, **policy)()
        else:
            publish()

    publish_with_retries(app, producer, publish_or_repeat)


def recoverable(producer: Any) -> tuple[type[Exception], ...]:
    connection = producer.connection
    return (*connection.recoverable_connection_errors, *connection.recoverable_channel_errors)
