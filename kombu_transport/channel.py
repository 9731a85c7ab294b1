"""The Kombu channel, which tracks consumers, unacknowledged messages and the prefetch limit.

A channel is open until `close()` is called or its connection is closed or lost. Its `connection`
attribute is then None. A delivered message stays in `_unsettled` until it is acknowledged or
rejected, except with `no_ack`, where the client acknowledges it on arrival.

A delivery tag is valid only on its channel, and a channel only within its session. Losing the
session closes the channel, so a late ack cannot settle a message that has since been redelivered to
another consumer. A rejected operation (an AMQP channel error) leaves the channel open.
"""

import contextlib
import itertools
import logging
import time
import uuid
from collections import defaultdict
from collections.abc import Callable
from typing import Any, Protocol

from amqp.exceptions import ChannelError, ConsumerCancelled, NotFound, ResourceLocked
from amqp.protocol import queue_declare_ok_t
from kombu.exceptions import OperationalError
from kombu.transport.base import StdChannel, to_rabbitmq_queue_arguments
lazy from celery import current_app

from broker.client import Client, Consumer, Delivery, Outcome
from broker.client.queues.start_marks import StartMark
from broker.errors import Code, NoRoute, PreconditionFailed, RaftMQError, Unavailable
from broker.protocol import Content
from broker.wire.arguments import ALREADY_EXISTS, AppliedArguments
from broker.wire.plain_values import plain
from broker.wire.set_aside import WaitCause
from kombu_transport.batch import PublishBatch
from kombu_transport.config.options import BEYOND_GRACE_S, Options
from kombu_transport.config.rules import Rule
from kombu_transport.errors import BrokerRefused, BrokerUnavailable, refusal, translate_error
from kombu_transport.message import Message, encode_message, to_content
from kombu_transport.publishing.loop_hint import count_single_publish
from kombu_transport.publishing.missing_queues import MissingQueues, needs_queue
from kombu_transport.publishing.removals import report_revocation, reporting_purge
from kombu_transport.publishing.revocation import is_control, revoked_tasks
from kombu_transport.publishing.stream import BLOCK, PublishPipeline
from kombu_transport.publishing.task_call import Encoded, SentMessage, TaskCall, current_call
from kombu_transport.reconnection import Reconnection, waiting_until_stopping
from kombu_transport.runtime.progress import confirm_progress

logger = logging.getLogger(__name__)

REVOKE_TIMEOUT_S = 15.0
"""Seconds that a revoke command waits for the broker to remove the revoked tasks."""

CANCEL_TIMEOUT_S = 5.0
"""Timeout in seconds for cancelling a consumer, or all consumers when the channel closes."""

LOCKED_S = BEYOND_GRACE_S
"""Seconds by which a dead client's exclusive queue can outlive the grace period."""

LOCKED_RETRY_S = 0.25

CONSUMER_PRIORITY_MAX = (1 << 31) - 1

EXCHANGE_TYPES = frozenset({"direct", "topic", "fanout", "headers"})


class ChannelConnection(Protocol):
    """The subset of `Connection` that a channel depends on."""

    broker: Client
    options: Options
    reconnection: Reconnection
    eta_lead_ms: int
    channels: dict[int, Any]
    has_consumed: bool
    _acknowledges: bool
    is_worker: bool
    finalizes_tasks: bool

    @property
    def connected(self) -> bool:
        """Whether the connection is usable."""

    def _awaits_confirm(self, exchange: str, routing_key: str) -> bool:
        """Return whether a publish waits for its confirm."""

    def publish_async(
        self,
        payload: bytes,
        exchange: str,
        routing_key: str,
        priority: int,
        options: dict[str, Any] | None,
        *,
        mandatory: bool = False,
    ) -> None:
        """Publish a message without waiting for its confirm."""

    def flush(self, timeout: float | None = None) -> None:
        """Wait for all outstanding publisher confirms."""

    def on_consumer_cancelled(self) -> None:
        """Dispatch the events that arrived before a consumer was canceled."""


class Channel(StdChannel):
    """A Kombu channel. The methods that Kombu and Celery call follow AMQP semantics."""

    supports_batch_publish = True

    stream: PublishPipeline | None = None
    """Collects the confirms while a Celery group is being published; otherwise None."""

    def __init__(self, connection: ChannelConnection, channel_id: int) -> None:
        self.connection: ChannelConnection | None = connection
        self.channel_id = channel_id
        #: Kombu registers callbacks in `events["basic_return"]`.
        self.events: defaultdict[str, set[Callable[..., Any]]] = defaultdict(set)
        #: Kombu messages check this set to find out whether they need an acknowledgment.
        self.no_ack_consumers: set[str] = set()
        self.redeclare: Callable[[str], bool] | None = None
        """Redeclares a deleted queue by name, and returns whether its consumer should resume."""
        self._broker = connection.broker
        self._channel = connection.broker.channel()
        self._reads_ahead = connection.options.read_ahead
        if connection.options.queue_order_strategy == "priority":
            self._channel._drain_in_order()
        self._consumers: dict[str, Consumer] = {}
        self._unsettled: dict[int, Delivery] = {}
        self._can_expire: dict[str, bool] = {}
        """For a worker's queues with `x-expires`, whether they have never had its consumer."""
        self._tags = itertools.count(1)
        self._missing_queues = MissingQueues(connection)

    def __repr__(self) -> str:
        return f"<RaftMQ channel {self.channel_id}{' (closed)' if self.connection is None else ''}>"

    # --- publishing -----------------------------------------------------------------------

    def prepare_message(
        self,
        body: str | bytes,
        priority: int | None = None,
        content_type: str | None = None,
        content_encoding: str | None = None,
        headers: dict[str, Any] | None = None,
        properties: dict[str, Any] | None = None,
    ) -> Content:
        """Build the message object to pass to `basic_publish`."""
        return to_content(body, priority, content_type, content_encoding, headers, properties)

    def basic_publish(
        self,
        message: Content | Encoded | str | bytes,
        exchange: str = "",
        routing_key: str = "",
        mandatory: bool = False,
        immediate: bool = False,
        timeout: float | None = None,
        confirm_timeout: float | None = None,
    ) -> None:
        """Publish a message and, unless `confirm_publish` is off, wait for its confirm.

        A Celery task whose queue no longer exists raises `QueueMissing` even without `mandatory`.

        Args:
            mandatory: If the message is unroutable, call the callbacks in
                `events["basic_return"]`, or raise a channel error if there are none.
            immediate: Ignored, because AMQP 0-9-1 brokers dropped this flag.
            timeout: Seconds for the whole call, after which a recoverable connection error
                is raised.
            confirm_timeout: Overrides `timeout`.
        """
        connection = self.connection
        if connection is None:
            raise BrokerUnavailable("basic_publish: the channel is closed")
        confirm_progress()
        priority, options, payload = encode_message(message, connection.eta_lead_ms)
        is_task, call = needs_queue(exchange, options), current_call()
        try:
            if call is not None and call.held is not None:
                sent = SentMessage(message, exchange, routing_key or "")
                if call.held.add(connection, call, sent, (priority, options, payload), mandatory):
                    return
            if not (mandatory or connection._awaits_confirm(exchange, routing_key or "")):
                connection.publish_async(
                    payload, exchange, routing_key or "", priority, options, mandatory=is_task
                )
            elif (stream := None if mandatory else self._current_stream()) or call:
                sent = SentMessage(message, exchange, routing_key or "")
                encoded = priority, options, payload
                self._publish_once(call, stream, sent, encoded, bool(mandatory) or is_task)
            else:
                self._request(
                    self._broker.publish,
                    payload,
                    exchange,
                    routing_key or "",
                    mandatory=bool(mandatory) or is_task,  # Celery passes None
                    priority=priority,
                    options=options,
                    timeout=timeout if confirm_timeout is None else confirm_timeout,
                )
        except NoRoute as error:
            if not mandatory:
                assert options is not None
                raise self._missing_queues.error(error, options["key"]) from error
            self._handle_return(error, exchange, routing_key, message)
        except RaftMQError as error:
            raise translate_error(error) from error
        if self._missing_queues and is_task:
            assert options is not None
            self._missing_queues.mark_routed(options["key"])
        if is_control(exchange) and isinstance(message, Content):
            self._revoke(message)

    def _publish_once(
        self,
        call: TaskCall | None,
        stream: PublishPipeline | None,
        sent: SentMessage,
        encoded: tuple[int, dict[str, Any] | None, bytes],
        mandatory: bool,
    ) -> None:
        """Publish a message as part of a call that deduplicates its retries."""
        if call is None:  # a Kombu producer in a `publish_together` block
            call = TaskCall(current_app, {})
        call.target = call.target or sent.routing_key
        call.use(connection := self._require_connection())
        # If a task matches no binding, its queue may have been deleted.
        may_redeclare = not mandatory and call.queue is not None and "key" in (encoded[1] or ())
        pending = call.send(sent, *encoded, mandatory=mandatory or may_redeclare)
        if stream is not None:
            connection.reconnection.holds_s = connection.options.silence_grace
            stream.add(call, sent, pending)
            return
        count_single_publish()
        try:
            call.confirm(sent, pending)
        except NoRoute:
            if not may_redeclare:
                raise
            with contextlib.suppress(ChannelError):
                call.queue(self).declare()
            # The broker keeps a task that is still unroutable.
            call.confirm(sent, call.send(sent, *encoded, mandatory=False))

    def _current_stream(self) -> PublishPipeline | None:
        """Return the pipeline of the batch that the caller is publishing, if any."""
        for stream in (self.stream, BLOCK.get()):
            if stream is not None and stream.accepts_caller:
                return stream
        return None

    def _revoke(self, message: Content) -> None:
        """If a control message revokes tasks, remove those tasks from their queues.

        An outage raises `OperationalError`, which Kombu does not retry, because a repeated
        broadcast would signal terminated tasks again. A rejection is only logged, because trying
        again cannot help.
        """
        ids = revoked_tasks(message)
        if not ids:
            return
        try:
            revoked = self._broker.revoke_tasks(ids, timeout=REVOKE_TIMEOUT_S)
        except RaftMQError as error:
            tasks = f"task {ids[0]}" if len(ids) == 1 else f"{len(ids)} tasks"
            text = f"revoked {tasks} on the workers, but could not remove the queued messages"
            if isinstance(error, Unavailable):
                raise OperationalError(f"{text}; retry the revocation: {error}") from error
            logger.error("%s: %s", text, error)
        else:
            report_revocation(self._broker, revoked.removed)

    def _handle_return(
        self,
        error: RaftMQError,
        exchange: str,
        routing_key: str,
        message: Content | Encoded | str | bytes,
    ) -> None:
        callbacks = self.events["basic_return"]
        returned = translate_error(error)
        if not callbacks:
            raise returned from error
        for callback in list(callbacks):
            callback(returned, exchange, routing_key, message)

    def create_publish_batch(self, max_size: int = 1000) -> PublishBatch:
        """Create the batch object used by `Producer.batch`."""
        return PublishBatch(self, max_size)

    def flush(self, timeout: float | None = None) -> None:
        """Wait for all outstanding publisher confirms.

        `timeout` is in seconds and defaults to `request_timeout`. Raises a recoverable connection
        error if a message was not confirmed. The application decides whether to republish it.
        """
        self._require_connection().flush(timeout)

    # --- declaring ------------------------------------------------------------------------

    def prepare_queue_arguments(self, arguments: dict[str, Any], **kwargs: Any) -> dict[str, Any]:
        """Convert Kombu's queue options to `x-` arguments, and seconds to milliseconds."""
        prepared: dict[str, Any] = to_rabbitmq_queue_arguments(arguments, **kwargs)
        return prepared

    def exchange_declare(
        self,
        exchange: str = "",
        type: str = "direct",
        passive: bool = False,
        durable: bool = False,
        auto_delete: bool = True,
        nowait: bool = False,
        arguments: dict[str, Any] | None = None,
        internal: bool = False,
    ) -> None:
        """Declare an exchange.

        An existing exchange is left unchanged. Raises a channel error with code 540 for an
        unsupported type, 406 for an invalid argument, or 404 if `passive` is set and the exchange
        does not exist.
        """
        if type not in EXCHANGE_TYPES and not passive:
            kinds = ", ".join(sorted(EXCHANGE_TYPES))
            raise BrokerRefused(
                f"exchange {exchange!r}: unsupported exchange type {type!r}; use one of {kinds}",
                Code.NOT_IMPLEMENTED,
            )
        self._call_broker(
            declare_exchange,
            self._broker,
            exchange,
            type,
            durable=bool(durable),
            auto_delete=bool(auto_delete),
            internal=bool(internal),
            passive=bool(passive),
            arguments=arguments or None,
        )

    def exchange_delete(self, exchange: str, if_unused: bool = False, nowait: bool = False) -> None:
        """Delete an exchange and its bindings. Do nothing if the exchange does not exist."""
        self._call_broker(self._broker.delete_exchange, exchange, if_unused=bool(if_unused))

    def exchange_bind(
        self,
        destination: str,
        source: str = "",
        routing_key: str = "",
        nowait: bool = False,
        arguments: dict[str, Any] | None = None,
    ) -> None:
        """Bind two exchanges, so that `source` routes matching messages to `destination`."""
        self._call_broker(
            self._broker.bind_exchange,
            destination,
            source,
            routing_key or "",
            arguments=arguments or None,
        )

    def exchange_unbind(
        self,
        destination: str,
        source: str = "",
        routing_key: str = "",
        nowait: bool = False,
        arguments: dict[str, Any] | None = None,
    ) -> None:
        self._call_broker(
            self._broker.unbind_exchange,
            destination,
            source,
            routing_key or "",
            arguments=arguments or None,
        )

    def queue_declare(
        self,
        queue: str = "",
        passive: bool = False,
        durable: bool = False,
        exclusive: bool = False,
        auto_delete: bool = True,
        nowait: bool = False,
        arguments: dict[str, Any] | None = None,
    ) -> queue_declare_ok_t:
        """Declare a queue and return its name, ready message count and consumer count.

        An empty name is replaced by a generated one, and an existing queue is left unchanged.
        Raises a channel error with code 404 if `passive` is set and the queue does not exist, 405
        if the queue is exclusive to another connection, or 406 if it is a stream, an argument is
        invalid or `exclusive` differs from the queue's.

        Before raising 405, an exclusive declaration is retried for `session_grace` plus `LOCKED_S`
        seconds, which is long enough for a dead client's session to expire.
        """
        connection = self._require_connection()
        if not passive and (arguments or {}).get("x-queue-type") == "stream":
            raise refusal(f"queue {queue!r}: {Rule.STREAM.value.advice}", Code.PRECONDITION_FAILED)
        if connection.reconnection.is_worker and "x-expires" in (arguments or ()):
            self._can_expire.setdefault(queue, True)
        ends = time.monotonic() + connection.options.session_grace + LOCKED_S
        while True:
            try:
                info = self._call_broker(
                    self._broker.declare_queue,
                    queue or f"amq.gen-{uuid.uuid4().hex}",
                    passive=bool(passive),
                    durable=bool(durable),
                    exclusive=bool(exclusive),
                    auto_delete=bool(auto_delete),
                    arguments=arguments or None,
                )
            except ResourceLocked:
                # A restarted client redeclares its exclusive queue, which its previous session may
                # still own.
                if passive or not exclusive or time.monotonic() >= ends:
                    raise
                time.sleep(LOCKED_RETRY_S)
            else:
                return queue_declare_ok_t(info.name, info.messages, info.consumers)

    def apply_arguments(
        self, name: str, application: str, arguments: dict[str, Any], *, is_exchange: bool
    ) -> AppliedArguments:
        """Change the arguments of an existing queue or exchange, as a worker does at its start."""
        applied: AppliedArguments = self._call_broker(
            self._broker._apply_arguments, name, application, arguments, is_exchange=is_exchange
        )
        return applied

    def queue_bind(
        self,
        queue: str,
        exchange: str = "",
        routing_key: str = "",
        nowait: bool = False,
        arguments: dict[str, Any] | None = None,
    ) -> None:
        self._use_queue(
            self._broker.bind_queue,
            queue,
            exchange,
            routing_key or "",
            arguments=arguments or None,
        )

    def queue_unbind(
        self,
        queue: str,
        exchange: str = "",
        routing_key: str = "",
        nowait: bool = False,
        arguments: dict[str, Any] | None = None,
    ) -> None:
        self._call_broker(
            self._broker.unbind_queue,
            queue,
            exchange,
            routing_key or "",
            arguments=arguments or None,
        )

    def queue_delete(
        self,
        queue: str = "",
        if_unused: bool = False,
        if_empty: bool = False,
        nowait: bool = False,
    ) -> int:
        """Delete a queue and return the number of messages in it, or 0 if it did not exist."""
        deleted: int = self._call_broker(
            self._broker.delete_queue, queue, if_unused=bool(if_unused), if_empty=bool(if_empty)
        )
        return deleted

    def queue_purge(self, queue: str = "", nowait: bool = False) -> int:
        """Remove a queue's ready messages and return how many were removed.

        Raises channel error 404 if the queue does not exist.
        """
        with reporting_purge(self._broker, queue):
            purged: int = self._call_broker(self._broker.purge_queue, queue)
        return purged

    # --- consuming ------------------------------------------------------------------------

    def basic_qos(
        self, prefetch_size: int = 0, prefetch_count: int = 0, a_global: bool = False
    ) -> None:
        """Set the prefetch limit shared by all consumers on this channel. 0 means unlimited.

        The limit takes effect immediately, including for existing consumers. `prefetch_size` is
        ignored.
        """
        self._call_broker(self._channel.set_prefetch, prefetch_count, read_ahead=self._reads_ahead)

    def basic_consume(
        self,
        queue: str = "",
        consumer_tag: str = "",
        no_local: bool = False,
        no_ack: bool = False,
        exclusive: bool = False,
        nowait: bool = False,
        callback: Callable[[Message], Any] | None = None,
        arguments: dict[str, Any] | None = None,
        on_cancel: Callable[[str], Any] | None = None,
    ) -> str:
        """Start a consumer and return its tag. `drain_events` passes messages to `callback`."""
        tag = consumer_tag or f"amq.ctag-{uuid.uuid4().hex}"
        arguments = dict(arguments or {})
        priority = plain(arguments.pop("x-priority", 0))
        if type(priority) is not int or abs(priority) > CONSUMER_PRIORITY_MAX:
            text = f"argument 'x-priority' must be a 32-bit integer, not {priority!r}"
            raise refusal(text, Code.PRECONDITION_FAILED)
        connection = self._require_connection()
        connection.has_consumed = True
        if not no_ack:
            connection._acknowledges = True
            connection.reconnection.holds_s = connection.options.silence_grace

        def subscribe() -> None:
            self._consumers[tag] = self._use_queue(
                self._channel.consume,
                queue,
                on_delivery=self._receiver(tag, no_ack, callback or _discard),
                on_cancel=self._cancel_callback(tag, on_cancel, subscribe),
                no_ack=no_ack,
                tag=tag,
                exclusive=bool(exclusive),
                priority=priority,
                arguments=arguments or None,
            )

        subscribe()
        if queue in self._can_expire:  # `_resubscribe` handles its deletion without reconnecting
            self._can_expire[queue] = False
        if no_ack:
            self.no_ack_consumers.add(tag)
        return tag

    def _receiver(
        self, consumer_tag: str, no_ack: bool, callback: Callable[[Message], Any]
    ) -> Callable[[Delivery], None]:
        """Return the delivery callback for a consumer. The callback is on the hot path."""
        tags, unsettled = self._tags, self._unsettled

        def receive(delivery: Delivery) -> None:
            tag = next(tags)
            if not no_ack:
                unsettled[tag] = delivery
            envelope = delivery.message
            callback(
                Message(
                    self,
                    delivery,
                    tag,
                    {
                        "consumer_tag": consumer_tag,
                        "delivery_tag": tag,
                        "redelivered": envelope.count > 1,
                        "exchange": envelope.exchange,
                        "routing_key": envelope.routing_key,
                        "fencing_token": envelope.token,
                    },
                )
            )

        return receive

    def _cancel_callback(
        self, tag: str, on_cancel: Callable[[str], Any] | None, subscribe: Callable[[], None]
    ) -> Callable[[Consumer], None]:
        """Return the callback to run if the broker cancels a consumer whose queue was deleted."""

        def cancelled(consumer: Consumer) -> None:
            is_active = self._consumers.pop(tag, None) is not None
            if on_cancel is not None:
                on_cancel(tag)
            elif not (is_active and self._resubscribe(consumer.queue, subscribe)):
                # This is a recoverable connection error, so Celery redeclares the queue and resumes
                # consuming.
                raise ConsumerCancelled(f"the broker cancelled consumer {tag!r}")

        return cancelled

    def _resubscribe(self, queue: str, subscribe: Callable[[], None]) -> bool:
        """Try to resume consuming from a deleted queue, and return whether that succeeded."""
        # The first attempt can overlap with the deletion, which cancels consumers before it ends.
        for _ in range(2):
            with contextlib.suppress(ChannelError):
                if self.redeclare is None or not self.redeclare(queue):
                    return False
                subscribe()
                return True
        return False

    def basic_cancel(self, consumer_tag: str, nowait: bool = False) -> None:
        """Cancel a consumer, waiting up to `CANCEL_TIMEOUT_S` seconds.

        Messages that were already sent to the consumer are dispatched before the call returns,
        because applications rely on that when they leave a `with consumer:` block. The exception is
        a Celery worker in cold shutdown.

        As in AMQP, the call does nothing on a closed channel, because Celery cancels its consumers
        after losing the connection.
        """
        consumer = self._consumers.pop(consumer_tag, None)
        if consumer is None:
            return
        connection = self._require_connection()
        try:
            self._channel.cancel(consumer, CANCEL_TIMEOUT_S)
        except RaftMQError as error:
            raise translate_error(error) from error
        connection.on_consumer_cancelled()

    def basic_get(self, queue: str = "", no_ack: bool = False) -> Message | None:
        """Fetch one message from a queue, or return None if no message is ready."""
        delivery = self._call_broker(self._channel.get, queue, no_ack)
        if delivery is None:
            return None
        tag = next(self._tags)
        if not no_ack:
            self._unsettled[tag] = delivery
        info = {
            "delivery_tag": tag,
            "redelivered": delivery.redelivered,
            "exchange": delivery.exchange,
            "routing_key": delivery.routing_key,
            "message_count": delivery.ready,
            "fencing_token": delivery.message.token,
        }
        return Message(self, delivery, tag, info)

    def message_to_python(self, raw_message: Message) -> Message:
        """Return the message unchanged. This transport needs no conversion step."""
        return raw_message

    # --- acknowledgments ------------------------------------------------------------------

    def basic_ack(self, delivery_tag: int, multiple: bool = False) -> None:
        """Acknowledge a message or, with `multiple`, all messages up to and including it.

        Raises a recoverable connection error if the session that received the message has ended, in
        which case the message is redelivered.
        """
        self._settle(delivery_tag, multiple, Outcome.ACK)

    def begin(self, delivery_tag: int) -> Delivery | None:
        """Acknowledge a task that is starting, and have the broker track it until `end` is called.

        Returns the delivery to pass to `end`, or None if the message needs a regular acknowledgment
        instead.
        """
        delivery = self._unsettled.get(delivery_tag)
        if delivery is None or not delivery.message.may_begin:
            return None
        try:
            self._channel.begin(delivery)
        except RaftMQError:  # the regular ack will hit the same error, which Celery logs
            return None
        del self._unsettled[delivery_tag]
        return delivery

    def mark_start(self, delivery_tag: int, mark: StartMark) -> None:
        """Request a start mark, after which the delivery is settled with `end`."""
        self._unsettled.pop(delivery_tag, None)
        self._channel._mark_start(mark)

    def end(self, delivery: Delivery, outcome: Outcome = Outcome.ENDED) -> None:
        """Report the outcome of a delivery that was returned by `begin`.

        Connection errors are ignored, because the broker then already treats the worker as lost.
        """
        with contextlib.suppress(RaftMQError):
            self._channel.end(delivery, outcome)

    def start(self, delivery: Delivery) -> None:
        """Report that processing of a message has started, for rate limiting."""
        # After an error, the message counts toward the rate limit until the session ends.
        with contextlib.suppress(RaftMQError):
            self._channel.start(delivery)

    def hold(self, delivery_tag: int, begun: Delivery | None, seconds: float) -> None:
        """Requeue a message at its original position and put its fairness key on hold.

        `begun` is the return value of `begin`. Connection errors are ignored, because the broker
        has then already taken the message back.
        """
        delivery = begun or self._unsettled.pop(delivery_tag, None)
        if delivery is not None:
            with contextlib.suppress(RaftMQError):
                self._channel.hold(delivery, seconds, has_begun=begun is not None)

    def decline(self, delivery_tag: int, task: str, cause: WaitCause, wait: float) -> None:
        """Return a task that this worker cannot run. Connection errors are ignored."""
        if (delivery := self._unsettled.pop(delivery_tag, None)) is not None:
            with contextlib.suppress(RaftMQError):
                self._channel.decline(delivery, task, cause, wait)

    def release(self, delivery_tag: int) -> None:
        """Requeue a message at its original position without counting the delivery."""
        self._settle(delivery_tag, False, Outcome.RELEASE)

    def basic_reject(self, delivery_tag: int, requeue: bool = False) -> None:
        """Requeue a message at its original position, or discard it.

        A discarded message is routed to the queue's dead-letter exchange, if there is one.
        """
        self._settle(delivery_tag, False, Outcome.REQUEUE if requeue else Outcome.DROP)

    def basic_nack(self, delivery_tag: int, multiple: bool = False, requeue: bool = True) -> None:
        """Like `basic_reject`, but `multiple` also rejects all earlier unacknowledged messages."""
        self._settle(delivery_tag, multiple, Outcome.REQUEUE if requeue else Outcome.DROP)

    def _settle(self, tag: int, multiple: bool, outcome: Outcome) -> None:
        self._require_connection()
        unsettled = self._unsettled
        if multiple:
            found = (unsettled.pop(one, None) for one in list(unsettled) if one <= tag or not tag)
            deliveries = [delivery for delivery in found if delivery is not None]
        else:
            delivery = unsettled.pop(tag, None)
            if delivery is None:
                raise refusal(f"unknown delivery tag {tag}", Code.PRECONDITION_FAILED)
            deliveries = [delivery]
        try:
            self._channel.settle(deliveries, outcome)
        except RaftMQError as error:
            raise translate_error(error) from error

    def basic_recover(self, requeue: bool = False) -> None:
        """Requeue all unacknowledged messages for redelivery."""
        self._require_connection()
        self._unsettled.clear()
        self._call_broker(self._channel.recover)

    # --- flow control and closing ---------------------------------------------------------

    def flow(self, active: bool) -> None:
        """Reject requests to pause the flow, as RabbitMQ does. Use a prefetch limit instead."""
        if not active:
            raise BrokerRefused(
                "channel.flow is not supported; limit the prefetch count instead",
                Code.NOT_IMPLEMENTED,
            )

    def close(self) -> None:
        """Cancel all consumers and requeue unacknowledged messages. Idempotent.

        Raises a recoverable connection error if an asynchronous publish was not confirmed.
        """
        connection = self.connection
        if connection is None:
            return
        try:
            if connection.connected:
                connection.flush()
        finally:
            self.mark_closed()
            connection.channels.pop(self.channel_id, None)
            if connection.connected:
                self._close_broker_channel()

    def _close_broker_channel(self) -> None:
        try:
            self._channel.close(CANCEL_TIMEOUT_S)
        except RaftMQError as error:
            raise translate_error(error) from error

    def mark_closed(self) -> None:
        """Mark the channel as closed without notifying the broker, once the connection is gone."""
        self.connection = None
        self._consumers.clear()
        self._unsettled.clear()

    def _require_connection(self) -> ChannelConnection:
        connection = self.connection
        if connection is None:
            raise BrokerUnavailable("the channel is closed")
        return connection

    def _call_broker(self, operation: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
        try:
            return self._request(operation, *args, **kwargs)
        except RaftMQError as error:
            raise translate_error(error) from error

    def _use_queue(
        self, operation: Callable[..., Any], queue: str, *args: Any, **kwargs: Any
    ) -> Any:
        """Call the broker, and make a worker reconnect if its new queue expired in an outage."""
        try:
            return self._call_broker(operation, queue, *args, **kwargs)
        except NotFound:
            if self._can_expire.get(queue):
                try:  # the exchange could be missing instead
                    self.queue_declare(queue, passive=True)
                except NotFound as error:
                    raise BrokerUnavailable(f"queue {queue!r} has expired") from error
            raise

    def _request(self, operation: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
        """Make a request, and wait for as long as the current call or the worker requires."""
        connection = self._require_connection()
        if (call := current_call()) is not None:
            call.use(connection)
            return call.run(operation, *args, **kwargs)
        if not connection.reconnection.is_worker or kwargs.get("timeout") is not None:
            return operation(*args, **kwargs)
        with waiting_until_stopping(self._broker.timeout):
            return operation(*args, **kwargs)


def declare_exchange(client: Client, name: str, kind: str, **options: Any) -> None:
    """Declare an exchange that may have another type, as it does while a deploy changes that."""
    try:
        client.declare_exchange(name, kind, **options)
    except PreconditionFailed as error:
        if f"{ALREADY_EXISTS} kind=" not in error.text:
            raise
        logger.warning("%s. It keeps its type unless a worker changes it at its start.", error.text)


def _discard(message: Message) -> None:
    """Ignore a message. This is the default consumer callback."""
