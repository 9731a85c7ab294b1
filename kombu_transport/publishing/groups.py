"""Batched publishing for Celery groups and chord headers.

Celery publishes a group's tasks one at a time and waits for each confirm, so a thousand tasks take
a thousand commits, and an invalid task stops the group halfway. This module holds the messages of
a list, including those of its chains and chords, until all are valid. It then pipelines them, and
returns when all are confirmed. Tasks left unconfirmed, for example because the session ended, are
republished individually under Celery's retry settings.

A generator may be slow or huge, so each of its members is sent as soon as it is valid. If a later
one fails, the error reports how many were sent, and their chord fails.

Celery has no hook for this, so RaftMQ wraps one of its methods. Other transports, and
connections with `batch_groups = False`, keep Celery's behavior.
"""

import logging
import threading
import time
from collections import deque
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import partial
from typing import Any
from uuid import uuid4

from amqp import AMQPError
from celery import current_app, states
from kombu.exceptions import KombuError, OperationalError
lazy from celery import chord
lazy from celery.app.task import Context
lazy from celery.backends.base import Backend

from broker.errors import Code
from kombu_transport.config.options import parse
from kombu_transport.envelope import DEDUPLICATION_ID
from kombu_transport.errors import MaybeQueued, NotQueued, refusal
from kombu_transport.patching import Overriding
from kombu_transport.publishing.deadlines import may_retry, retry_policy
from kombu_transport.publishing.held_messages import HeldMessages
from kombu_transport.publishing.retries import (
    IS_FOLLOW_UP,
    publish_with_retries,
    recoverable_errors,
)
from kombu_transport.publishing.sending import GROUP, Sending
from kombu_transport.publishing.stream import BLOCK, BlockPipeline, PublishPipeline
from kombu_transport.publishing.task_call import SentMessage, TaskCall
from kombu_transport.runtime.client import borrow_producer
from kombu_transport.runtime.which_broker import has_raftmq_transport

logger = logging.getLogger(__name__)

WINDOW = 256
"""Maximum number of unconfirmed tasks while a group is being published."""


class GroupSend:
    """The sending of an outermost group, which ends with its `with` block."""

    def __init__(self, producer: Any, app: Any, options: dict[str, Any]) -> None:
        self.producer, self._app, self._options = producer, app, options
        self.held = HeldMessages(producer.connection)
        self.chord_sizes: list[Callable[[], object]] = []  #: these would leave a chord open
        self._pipeline = PublishPipeline(WINDOW)
        self._recoverable = recoverable_errors(producer.connection)
        self._thread: int | None = threading.get_ident()
        self._has_sent = False

    def __enter__(self) -> GroupSend:
        self._token = GROUP.set(self)
        return self

    def __exit__(self, _kind: object, error: BaseException | None, _traceback: object) -> None:
        GROUP.reset(self._token)
        self._thread = None
        try:
            if error is None:
                self.release()
                self.confirm()
        except NotQueued as late:
            error = late
            if not self._has_sent:
                raise
        finally:
            self.held.clear()
        if isinstance(error, NotQueued) and self._has_sent:
            raise partly_queued(error) from error

    def includes(self, app: Any, producer: Any) -> bool:
        """Return whether a send with this producer, or with None, is part of the group."""
        is_own = app.amqp is self._app.amqp if producer is None else producer is self.producer
        return is_own and threading.get_ident() == self._thread

    def release(self) -> None:
        """Publish the held messages without waiting for their confirms."""
        while self.chord_sizes:
            self.chord_sizes.pop()()
        for call, sent, mandatory in self.held.take():
            try:
                self._publish(call, sent, mandatory)
            except self._recoverable:  # the session has ended since the message was encoded
                self._republish(call, sent)
            self._has_sent = True

    def confirm(self) -> None:
        """Wait until the released messages are queued."""
        if lost := finish_pipeline(self._pipeline, self._app, self._options):
            self.producer.connection.declared_entities.clear()  # a queue may have been deleted
        for call, sent in lost:
            self._republish(call, sent)

    def _publish(self, call: TaskCall, sent: SentMessage, mandatory: bool) -> None:
        call.began = time.monotonic()
        with Sending(self._app, self._options, call):
            channel = self.producer.channel
            channel.stream = self._pipeline
            try:
                channel.basic_publish(*sent, mandatory)
            finally:
                channel.stream = None

    def _republish(self, call: TaskCall, sent: SentMessage) -> None:
        try:
            republish(self.producer, call, sent, self._app, self._options)
        except self._recoverable as error:
            raise OperationalError(str(error)) from error  # as from an unbatched publish


def publish_group(
    apply: Callable[[Iterator[Any], Any], Iterator[Any]],
    tasks: Iterator[Any],
    producer: Any,
    app: Any,
    options: dict[str, Any],
    *,
    is_lazy: bool,
) -> list[Any]:
    """Publish a group's tasks, wait for their confirms, and return their results.

    `apply(tasks, app)` is Celery's generator, which publishes one task per item. `options` are the
    arguments of the group's `apply_async`.
    """
    if (options.get("headers") or {}).get(DEDUPLICATION_ID) is not None:
        text = f"header {DEDUPLICATION_ID} would merge all tasks of a group or chord into one"
        raise refusal(f"{text}; give each task its own ID", Code.PRECONDITION_FAILED)
    if not parse(producer.connection.transport_options).batch_groups:
        return _publish_singly(apply(tasks, app))
    if (outer := GROUP.get()) is not None and outer.includes(app, producer):
        return list(apply(_outside_group(tasks), _holding_chord_size(app, outer)))
    with GroupSend(producer, app, options) as send:
        tasks, holding = _outside_group(tasks), _holding_chord_size(app, send)
        if not is_lazy or IS_FOLLOW_UP.get():  # whose failure the worker passes on itself
            return list(apply(tasks, holding))
        members = _Members(tasks, send, app, options)
        return members.stream(apply(iter(members), holding))


@contextmanager
def sending_chord(app: Any, options: dict[str, Any]) -> Iterator[None]:
    """Hold a whole chord, with its `celery.chord_unlock`, if the backend needs the whole header."""
    can_stream = getattr(app.backend.set_chord_size, "__func__", None) is not Backend.set_chord_size
    if can_stream or GROUP.get() is not None:
        yield
        return
    with app.producer_or_acquire() as producer:
        connection = producer.connection
        if has_raftmq_transport(connection) and parse(connection.transport_options).batch_groups:
            with GroupSend(producer, app, options):
                yield
        else:
            yield


def _publish_singly(publishing: Iterator[Any]) -> list[Any]:
    results: list[Any] = []
    try:
        results.extend(publishing)
    except NotQueued as error:
        if results:
            raise partly_queued(error) from error
        raise
    return results


def _outside_group(tasks: Iterator[Any]) -> Iterator[Any]:
    """Run the application's generator so that its own `delay()` calls are not held."""
    while True:
        with GROUP.set(None):
            task = next(tasks, None)
        if task is None:
            return
        yield task


def _holding_chord_size(app: Any, send: GroupSend) -> Any:
    def hold(*args: Any) -> None:
        send.chord_sizes.append(partial(app.backend.set_chord_size, *args))

    return Overriding(app, backend=Overriding(app.backend, set_chord_size=hold))


class _Members:
    """The members of a generator, as Celery's tuples of a signature, its result and group ID."""

    def __init__(
        self, tasks: Iterator[Any], send: GroupSend, app: Any, options: dict[str, Any]
    ) -> None:
        self._tasks, self._send, self._app, self._options = tasks, send, app, options
        self._sent = 0
        self._unsent: deque[Any] = deque()  #: Celery reads ahead
        self._body: Any = None  #: of their chord
        self._group_id = ""
        self._parts = 0  #: of the chord, in the members that were sent

    def __iter__(self) -> Iterator[Any]:
        for task in self._tasks:
            self._unsent.append(task)
            yield task
            if self._send.held:  # Celery reads on before it yields, and the generator may be slow
                self._release()

    def stream(self, publishing: Iterator[Any]) -> list[Any]:
        """Release each member as soon as `publishing` has encoded it, and return the results."""
        results: list[Any] = []
        while True:
            try:
                result = next(publishing, None)
            except NotQueued, MaybeQueued:  # nothing can be confirmed or stored in an outage
                raise
            except Exception as error:
                self._send.confirm()
                _report_count(error, self._sent)
                if self._parts:
                    self._fail_chord(error)
                raise
            if result is None:
                return results
            results.append(result)
            if self._sent < len(results):
                self._release()

    def _release(self) -> None:
        self._send.release()
        self._sent += 1
        signature, _, self._group_id = self._unsent.popleft()
        self._body = self._options.get("chord") or signature.options.get("chord")
        if self._body is not None:
            self._parts += chord._descend(signature)

    def _fail_chord(self, error: Exception) -> None:
        """Count the rest of the header as one failed part."""
        group_id = self._group_id
        task_id = self._unsent[0][1].id if self._unsent else str(uuid4())
        part = Context(id=task_id, group=group_id, group_index=self._sent, chord=self._body)
        try:
            with GROUP.set(None):  # this calls the errbacks if the other parts have finished
                self._app.backend.set_chord_size(group_id, self._parts + 1)
                self._app.backend.on_chord_part_return(part, states.FAILURE, error)
        except Exception:  # of any backend; it must not mask the cause
            logger.exception("chord %r: cannot record that its header is incomplete", group_id)


def _report_count(error: Exception, sent: int) -> None:
    text = f"{sent} of the group's tasks had already been sent"
    if isinstance(error, KombuError) and len(error.args) == 1:
        error.args = (text := f"{error}; {text}",)
        if isinstance(error, AMQPError):  # whose string does not come from its arguments
            error.reply_text = error.message = text
    else:  # the application may depend on the arguments of its own exception
        error.add_note(text)


def partly_queued(error: Exception) -> MaybeQueued:
    return MaybeQueued(f"some of the tasks may have been queued; for one of them, {error}")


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
