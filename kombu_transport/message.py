"""Conversion between Kombu messages and broker payloads.

A Kombu message's body, properties and headers are collected in a `broker.protocol.Content` object.
Its MessagePack encoding is the payload, which is opaque to the broker.

A text body is encoded with its `content_encoding` and delivered as `str`, as Kombu's JSON and YAML
serializers expect. Compressed and binary bodies remain bytes. Base64 is never used.
"""

import contextlib
import functools
import logging
import sys
from collections.abc import Callable, Sequence
from typing import Any, NamedTuple

from kombu.compression import decompress
from kombu.message import Message as KombuMessage

from broker.client import Client, Delivery
from broker.client.queues.consuming import ConsumerManager
from broker.errors import RaftMQError
from broker.protocol import UNENCODABLE, Content, DeleteResult, ProtocolError, encode_content
from broker.tasks.model.links import link_summary
from broker.wire.queues import PREVIEW_MAX, Ending
from kombu_transport.envelope import envelope_options, envelope_priority
from kombu_transport.errors import BrokerUnavailable, Unsendable
from kombu_transport.publishing.fairness_key import with_key
from kombu_transport.publishing.header_types import (
    TYPES,
    describe_header_types,
    restore_header_types,
)
from kombu_transport.publishing.header_values import ESCAPED, encodable_headers, restore_headers
from kombu_transport.publishing.hidden_arguments import CHORD_UNLOCK, without_chord_arguments
from kombu_transport.publishing.revocation import mark_revoked_in_worker
from kombu_transport.publishing.scope_header import with_scope
from kombu_transport.publishing.sending import SENDING
from kombu_transport.publishing.task_call import Encoded
from kombu_transport.runtime.run_states import Event, RunState

logger = logging.getLogger(__name__)

_AMQP = (
    *("content_type", "content_encoding", "delivery_mode", "priority", "correlation_id"),
    *("reply_to", "expiration", "message_id", "timestamp", "type", "user_id", "app_id"),
    "cluster_id",
)
FENCING_TOKEN = "fencing_token"
RUN_PROPERTY = "raftmq_run"
HAS_RETURNED = "raftmq_has_returned"  #: set on a request context once its function has returned
MAY_HOLD_PROPERTY = "may_hold"
QUEUE_PROPERTY = "raftmq_queue"
"""Properties that the worker adds so that a running task can read them: the publish time and id of
the message, whether both the worker and the cluster support `Hold`, and the name of the queue.
"""

_TEXTS = frozenset({str})
_TEXT = frozenset({"utf-8", "UTF-8", "utf8", "us-ascii", "ascii"})


class RunId(NamedTuple):
    """Identifies the message that a run belongs to.

    Each retry, and each repeated call with the same task id, has a different `RunId`. The fencing
    token cannot serve this purpose, because a lost task is finalized through a new delivery with a
    new token.
    """

    shard: int
    message_id: int


class Message(KombuMessage):
    """A received message, bound to the channel that acknowledges it."""

    # Errors are rare, so the list is allocated only when needed.
    errors: Sequence[Any] = ()

    ending = 0  #: an `Ending` if the task must be finalized instead of run
    lifecycle: Any = None  #: the `Lifecycle` of the Celery worker that received the message
    run_state = RunState()  #: in that worker; changed only by `worker.settlement`
    may_decline = False  #: whether the worker may return the task if it cannot run it
    has_begun = False  #: whether the broker tracks the task as running, instead of as in flight

    def __init__(
        self,
        channel: Any,
        delivery: Delivery,
        delivery_tag: int,
        delivery_info: dict[str, Any],
    ) -> None:
        # Hot path: set the attributes directly, which is faster than the base class's `__init__`.
        try:
            content = delivery.content
            properties = content.properties
            headers = content.headers
            raw = content.body
        except ProtocolError:
            # The message was not published by Kombu, so pass the raw payload to the consumer.
            properties = {"content_type": "application/octet-stream", "content_encoding": "binary"}
            headers, raw = {}, delivery.payload
        if ESCAPED in properties:
            restore_headers(headers, properties.pop(ESCAPED))
        if TYPES in properties:
            try:
                restore_header_types(headers, properties.pop(TYPES))
            except Exception:  # noqa: BLE001  Kombu passes any error to `on_decode_error`
                self.errors = [sys.exc_info()]
        if "task" in headers and "id" in headers:
            # Headers are almost the only message data that Celery exposes to tasks. A retry carries
            # the previous attempt's token, so overwrite it.
            headers[FENCING_TOKEN] = delivery.message.token
            if delivery.message.revoked:
                self.ending = delivery.message.ending or Ending.REVOKED
                if not channel.connection.finalizes_tasks:
                    mark_revoked_in_worker(headers["id"])
            if delivery.message.early and channel.connection.is_worker:
                headers["eta"] = None  # otherwise the worker would wait for the ETA
        self.channel = channel
        self.delivery = delivery
        self.delivery_tag = delivery_tag
        self.delivery_info = delivery_info
        self.properties = properties
        self.headers = headers
        self.content_type = properties.get("content_type")
        self.content_encoding = encoding = properties.get("content_encoding")
        self.accept = None
        self._decoded_cache = None
        self._state = "RECEIVED"
        if headers and headers.get("compression"):
            try:
                raw = decompress(raw, headers["compression"])
            except Exception:  # noqa: BLE001  Kombu passes any error to `on_decode_error`
                self.errors = [sys.exc_info()]
        self.body: str | bytes = raw
        if type(encoding) is str and encoding in _TEXT:
            try:
                self.body = raw.decode(encoding)
            except UnicodeDecodeError:
                pass  # the declared encoding is wrong, so keep the bytes

    @property
    def is_task(self) -> bool:
        """Whether the headers identify this message as a Celery task."""
        return all(isinstance(self.headers.get(name), str) for name in ("task", "id"))

    # --- Celery worker support ------------------------------------------------------------

    @property
    def run_id(self) -> RunId:
        return RunId(self.delivery.message.shard, self.delivery.message.id)

    @property
    def is_connected(self) -> bool:
        """Whether the session that received the message can still acknowledge it."""
        connection = self.channel.connection
        return connection is not None and connection.connected

    @property
    def client(self) -> Client:
        """The client that received the message. Raises `BrokerUnavailable` if it is closed."""
        if self.channel.connection is None:
            raise BrokerUnavailable("the channel is closed")
        client: Client = self.channel.connection.broker
        return client

    def assign_to(self, lifecycle: Any) -> None:
        """Attach the message to the worker that received it.

        Also set the message properties that are needed to run the task.
        """
        self.lifecycle, envelope = lifecycle, self.delivery.message
        self.may_decline = envelope.may_decline and FENCING_TOKEN in self.headers
        self.properties[QUEUE_PROPERTY] = self.delivery.queue
        if envelope.sent_ms:
            self.properties[RUN_PROPERTY] = (envelope.sent_ms, envelope.id)
        if envelope.may_begin and FENCING_TOKEN in self.headers:
            self.properties[MAY_HOLD_PROPERTY] = True

    def ack(self, multiple: bool = False, *args: Any, **options: Any) -> None:
        """Acknowledge the message. In a worker, this waits until the task's outcome is durable."""
        if self.lifecycle is None or multiple:
            super().ack(multiple, *args, **options)
        else:
            self.lifecycle.report(self, Event.ACK)

    def reject(self, requeue: bool = False, *args: Any, **options: Any) -> None:
        if self.lifecycle is None:
            super().reject(requeue, *args, **options)
        else:
            self.lifecycle.report(self, Event.REQUEUE if requeue else Event.DROP)

    def requeue(self, *args: Any, **options: Any) -> None:
        if self.lifecycle is None:
            super().requeue(*args, **options)
        else:
            self.lifecycle.report(self, Event.REQUEUE)

    @property
    def _is_read_ahead(self) -> bool:
        """Whether the message's channel is currently reading ahead of short tasks."""
        ahead = self.delivery.consumer.window.ahead
        return ahead.is_pool and ahead.extra > 0

    def _delete_when_settled(self, key: str, instead: Callable[[int], Any] | None = None) -> None:
        """Delete a key from the result store once the broker has removed this message.

        With `instead`, the key is deleted only if the broker rejects that operation.
        """
        delete = functools.partial(DeleteResult, key=key)
        operations = (delete,) if instead is None else (instead, delete)
        with contextlib.suppress(RaftMQError, BrokerUnavailable):
            io = self.client.io_thread()
            send_after = io.part(ConsumerManager).send_after_settlement
            io.submit_later(send_after, self.delivery, *operations)

    def is_redelivered_as(self, again: Message) -> bool:
        """Return whether `again` is a redelivery of this running task after a lost session."""
        is_same = self.run_id == again.run_id and self.delivery.queue == again.delivery.queue
        return self.has_begun and is_same


def to_content(
    body: str | bytes,
    priority: int | None,
    content_type: str | None,
    content_encoding: str | None,
    headers: dict[str, Any] | None,
    properties: dict[str, Any] | None,
) -> Content:
    """Build the `Content` for Kombu's `prepare_message`, copying the properties."""
    kept = dict(properties) if properties else {}
    if content_type is not None:
        kept["content_type"] = content_type
    if content_encoding is not None:
        kept["content_encoding"] = content_encoding
    kept["priority"] = priority or kept.get("priority") or 0
    if isinstance(body, str):
        body = _encode(body, kept)
    return Content(kept, headers or {}, body)


def _encode(body: str, properties: dict[str, Any]) -> bytes:
    encoding = properties.setdefault("content_encoding", "utf-8")
    try:
        try:
            return body.encode(encoding)
        except LookupError:  # not a text encoding, such as "binary"
            return body.encode()
    except UnicodeEncodeError as error:
        raise Unsendable(f"the body cannot be encoded: {error}") from error


def encode_message(
    message: Content | Encoded | str | bytes, eta_lead_ms: int = 0
) -> tuple[int, dict[str, Any] | None, bytes]:
    """Return the priority, options and payload for publishing a message or a bare body.

    See `envelope_options` for `eta_lead_ms`. Raises channel error 406 if `expiration` or a header
    is invalid, and `Unsendable` if the headers or properties cannot be serialized.
    """
    if not isinstance(message, Content):
        if isinstance(message, Encoded):
            return message.priority, message.options, message.payload
        message = to_content(message, None, None, None, None, None)
    properties = message.properties
    headers = with_scope(with_key(properties, message.headers))
    if headers.get("task") == CHORD_UNLOCK:
        headers = without_chord_arguments(headers)
    headers, types = describe_header_types(headers)
    if types:
        properties = {**properties, TYPES: types}
    is_json = properties.get("content_type") == "application/json"
    if not is_json or "compression" in headers or len(message.body) > PREVIEW_MAX:
        properties = _with_link_summary(properties, headers)
    if properties is not message.properties or headers is not message.headers:
        message = Content(properties, headers, message.body)
    if not _TEXTS.issuperset(map(type, message.headers)):  # str subclasses are allowed too
        for name in message.headers:
            if not isinstance(name, str):
                raise Unsendable(f"headers: the name {name!r} is not a string")
    try:
        payload = encode_content(message)
    except UNENCODABLE:
        message = _make_encodable(message)
        try:
            payload = encode_content(message)
        except UNENCODABLE as error:
            raise Unsendable(f"{_unencodable(message)} cannot be serialized: {error}") from error
    options = envelope_options(properties, message.headers, eta_lead_ms)
    return envelope_priority(properties), options, payload


def _with_link_summary(properties: dict[str, Any], headers: dict[str, Any]) -> dict[str, Any]:
    """Name the links of a task whose body a retry or a redrive cannot read."""
    sending = SENDING.get()
    if sending is None or sending.links is None:
        return properties
    task_id, links = sending.links
    is_own = str(headers.get("id")) == str(task_id)  # a signal handler can publish too
    return properties | link_summary(headers, links) if is_own else properties


def _make_encodable(message: Content) -> Content:
    """Return a copy of a message with its unserializable values converted where possible."""
    properties = message.properties
    try:
        encode_content(Content(properties, {}, b""))
    except UNENCODABLE:
        types = {TYPES: properties[TYPES]} if TYPES in properties else {}
        properties = _amqp_properties(properties) | types
    headers, escaped = encodable_headers(message.headers)
    if escaped:
        properties = {**properties, ESCAPED: escaped}
    return Content(properties, headers, message.body)


def _unencodable(content: Content) -> str:
    """Describe the first property or header that cannot be serialized, for an error message."""
    for table, what in ((content.properties, "property"), (content.headers, "header")):
        for name, value in table.items():
            try:
                encode_content(Content({}, {name: value}, b""))
            except UNENCODABLE:
                return f"{what} {name!r}"
    return "the message"


def _amqp_properties(given: dict[str, Any]) -> dict[str, Any]:
    """Return only the standard AMQP properties.

    Applications pass other properties to `publish` by accident, and py-amqp drops them too.
    `reply_to` may be a `kombu.Queue`, whose name is known only after it has been declared.
    """
    properties = {key: given[key] for key in _AMQP if key in given}
    reply_to = properties.get("reply_to")
    if reply_to is not None:
        properties["reply_to"] = getattr(reply_to, "name", reply_to)
    return properties
