"""Batched publishing for Celery groups and chord headers.

Celery publishes a group's tasks one at a time and waits for each confirm, so a thousand tasks take
a thousand commits. This module pipelines the tasks and returns when all are confirmed. Tasks left
unconfirmed, for example because the session ended, are republished individually under Celery's
retry settings.

Celery has no hook for this, so RaftMQ wraps one of its methods. Other transports, and
connections with `batch_groups = False`, keep Celery's behavior.
"""

import time
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

from celery import current_app
from kombu.exceptions import OperationalError

from broker.errors import Code
from kombu_transport.config.options import parse
from kombu_transport.envelope import DEDUPLICATION_ID
from kombu_transport.errors import MaybeQueued, NotQueued, refusal
from kombu_transport.publishing.deadlines import may_retry, retry_policy
from kombu_transport.publishing.retries import (
    IS_FOLLOW_UP,
    publish_with_retries,
    recoverable_errors,
)
from kombu_transport.publishing.sending import Sending
from kombu_transport.publishing.stream import BLOCK, BlockPipeline, PublishPipeline
from kombu_transport.publishing.task_call import SentMessage, TaskCall
from kombu_transport.runtime.client import borrow_producer

WINDOW = 256
"""Maximum number of unconfirmed tasks while a group is being published."""


def publish_in_batch(
    results: Iterator[Any], producer: Any, app: Any, options: dict[str, Any]
) -> Iterator[Any]:
    """Publish a group's tasks without waiting for each confirm, then wait for all of them.

    `results` is Celery's generator, which publishes one task per item. Its items are yielded
    unchanged. `options` are the arguments of the group's `apply_async`.
    """
    if (options.get("headers") or {}).get(DEDUPLICATION_ID) is not None:
        text = f"header {DEDUPLICATION_ID} would merge all tasks of a group or chord into one"
        raise refusal(f"{text}; give each task its own ID", Code.PRECONDITION_FAILED)
    has_sent = False
    try:
        for result in _publish(results, producer, app, options):
            has_sent = True
            yield result
    except NotQueued as error:
        if has_sent:
            raise partly_queued(error) from error
        raise


def partly_queued(error: Exception) -> MaybeQueued:
    return MaybeQueued(f"some of the tasks may have been queued; for one of them, {error}")


def _publish(
    results: Iterator[Any], producer: Any, app: Any, options: dict[str, Any]
) -> Iterator[Any]:
    if not parse(producer.connection.transport_options).batch_groups:
        yield from results
        return
    try:
        with Sending(app, options):
            publish_with_retries(app, producer, lambda: producer.channel)  # opens the connection
        with _streaming(producer) as stream:
            yield from results
        if lost := finish_pipeline(stream, app, options):
            producer.connection.declared_entities.clear()  # a queue may have been deleted
        for call, sent in lost:
            republish(producer, call, sent, app, options)
    except NotQueued:
        raise
    except recoverable_errors(producer.connection) as error:
        # Raise the same error as an unbatched publish.
        raise OperationalError(str(error)) from error


@contextmanager
def _streaming(producer: Any) -> Iterator[PublishPipeline]:
    """Pipeline the messages that are published on the producer's current channel.

    If the channel is lost, publishes on its replacement wait for their confirms as usual.
    """
    channel, stream = producer.channel, PublishPipeline(WINDOW)
    channel.stream = stream
    try:
        yield stream
    finally:
        channel.stream = None


def finish_pipeline(
    pipeline: PublishPipeline, app: Any, options: dict[str, Any]
) -> list[tuple[TaskCall, SentMessage]]:
    """Wait for all confirms, and return the messages to republish.

    Raises `MaybeQueued` if the session has ended and the caller has turned retries off.
    """
    lost = pipeline.finish()
    if pipeline.outage and not (may_retry(app, options) or IS_FOLLOW_UP.get()):
        raise MaybeQueued(f"the tasks may have been queued: {pipeline.outage}") from pipeline.outage
    return lost


def republish(
    producer: Any, call: TaskCall, sent: SentMessage, app: Any, options: dict[str, Any]
) -> None:
    """Republish a message and wait for its confirm, retrying if `task_publish_retry` is on."""

    queue = None if sent.exchange else app.amqp.queues.get(sent.routing_key)

    def publish() -> None:
        if queue is not None:
            producer.maybe_declare(queue)
        producer.channel.basic_publish(*sent)

    def publish_or_repeat() -> None:
        if may_retry(app, options):
            producer.connection.ensure(producer, publish, **retry_policy(app, options))()
        else:
            publish()

    call.began = time.monotonic()  # the application may have been busy since the first attempt
    with Sending(app, options, call):
        publish_with_retries(app, producer, publish_or_repeat)


def finish_block(block: BlockPipeline, app: Any = None) -> None:
    """Wait for the block's confirms, and republish any unconfirmed tasks."""
    block.is_open, app = False, app or current_app
    lost = finish_pipeline(block, app, {})
    if not lost:
        return
    with borrow_producer(app) as producer:
        producer.connection.declared_entities.clear()  # a queue may have been deleted
        try:
            for call, sent in lost:
                republish(producer, call, sent, app, {})
        except NotQueued as error:
            raise partly_queued(error) from error
        except recoverable_errors(producer.connection) as error:
            raise OperationalError(str(error)) from error


def flush_block(app: Any) -> None:
    """Wait for the confirms of the current `publish_together` block, which stays open."""
    if (block := BLOCK.get()) is not None and block.is_open:
        finish_block(block, app)
        block.is_open = True
