"""Converts messages between Kombu's form and the payload of a publish.

    Kombu: body (str or bytes), properties, headers
      <-> broker.protocol.Content: properties, headers, body (bytes)
      <-> payload: MessagePack of it, opaque to the broker

A text body is sent in its `content_encoding` and arrives as str, as Kombu's JSON and YAML expect. A
compressed or binary body stays bytes. Nothing is encoded as base64.
"""

from __future__ import annotations

import contextlib
import sys
from collections.abc import Sequence
from typing import Any, NamedTuple

from kombu.compression import decompress
from kombu.message import Message as KombuMessage

from broker.client import Client, Delivery, Outcome
from broker.errors import RaftMQError
from broker.protocol import UNENCODABLE, Content, ProtocolError, encode_content
from broker.wire.queues import Ending
from kombu_transport.envelope import envelope_options, envelope_priority
from kombu_transport.errors import BrokerUnavailable, Unsendable
from kombu_transport.publishing.fairness_key import with_key
from kombu_transport.publishing.header_values import ESCAPED, encodable_headers, restore_headers
from kombu_transport.publishing.hidden_arguments import CHORD_UNLOCK, without_chord_arguments
from kombu_transport.publishing.revocation import tell_worker

_AMQP = (
    *("content_type", "content_encoding", "delivery_mode", "priority", "correlation_id"),
    *("reply_to", "expiration", "message_id", "timestamp", "type", "user_id", "app_id"),
    "cluster_id",
)
FENCING_TOKEN = "fencing_token"
RUN_PROPERTY = "raftmq_run"
MAY_HOLD_PROPERTY = "may_hold"
"""Properties that a worker adds, because a running task can read them: the publish time and id of
its message, and whether the worker and the cluster support `Hold`."""

_TEXTS = frozenset({str})
_TEXT = frozenset({"utf-8", "UTF-8", "utf8", "us-ascii", "ascii"})


class RunId(NamedTuple):
    """Identifies the message of a run. A retry, and a second call with the same task id, have
    another one.

    The fencing token will not do: a lost task is finalized in a new delivery, with a new token.
    """

    shard: int
    message_id: int


class Message(KombuMessage):
    """A received message, with the channel that settles it."""

    # Most messages have no errors, so a list is created only if one has.
    errors: Sequence[Any] = ()

    ending = 0  #: an `Ending`, if the task must be finalized instead of run
    lifecycle: Any = None  #: of the Celery worker that has received the message
    is_counted_as_crash = False  #: see `worker.crash_limit`
    _begun: Delivery | None = None  #: of a task of which the broker knows that it runs
    _has_ended = False

    def __init__(
        self,
        channel: Any,
        delivery: Delivery,
        delivery_tag: int,
        delivery_info: dict[str, Any],
    ) -> None:
        # Hot path: this sets the attributes that the `__init__` of the base class would set, only
        # faster.
        try:
            content = delivery.content
            properties = content.properties
            headers = content.headers
            raw = content.body
        except ProtocolError:
            # The message was not published through Kombu. The consumer decides what to do with it.
            properties = {"content_type": "application/octet-stream", "content_encoding": "binary"}
            headers, raw = {}, delivery.payload
        if ESCAPED in properties:
            restore_headers(headers, properties.pop(ESCAPED))
        if "task" in headers and "id" in headers:
            # Celery's tasks see the headers, but little of the other data. A retry brings the token
            # of the attempt before, so replace it.
            headers[FENCING_TOKEN] = delivery.message.token
            if delivery.message.revoked:
                self.ending = delivery.message.ending or Ending.REVOKED
                if not channel.connection.finalizes_tasks:
                    tell_worker(headers["id"])
            if delivery.message.early and channel.connection.is_worker:
                headers["eta"] = None  # a worker would wait for it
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
                pass  # the encoding is wrong, so the body stays bytes

    @property
    def is_task(self) -> bool:
        """Whether its headers name a task of Celery."""
        return all(isinstance(self.headers.get(name), str) for name in ("task", "id"))

    # --- for Celery workers ---------------------------------------------------------------

    @property
    def run_id(self) -> RunId:
        return RunId(self.delivery.message.shard, self.delivery.message.id)

    @property
    def is_connected(self) -> bool:
        """Whether the session that received the message can still settle it."""
        connection = self.channel.connection
        return connection is not None and connection.connected

    @property
    def client(self) -> Client:
        """The client that received the message. Raise `BrokerUnavailable` if it is closed."""
        if self.channel.connection is None:
            raise BrokerUnavailable("the channel is closed")
        client: Client = self.channel.connection.broker
        return client

    def assign_to(self, lifecycle: Any) -> None:
        """Note that a worker has received the message."""
        self.lifecycle, envelope = lifecycle, self.delivery.message
        if envelope.sent_ms:
            self.properties[RUN_PROPERTY] = (envelope.sent_ms, envelope.id)
        if envelope.may_hold and envelope.may_begin and FENCING_TOKEN in self.headers:
            self.properties[MAY_HOLD_PROPERTY] = True

    @property
    def has_begun(self) -> bool:
        return self._begun is not None

    def begin(self) -> None:
        """Free the message's prefetch slot. Until `end`, the broker keeps the message, and has it
        finalized if this worker is lost.

        Celery acknowledges the message too, but some pools do that only when the task is over.
        """
        if self._begun is None:
            self._begun = self.channel.begin(self.delivery_tag)
            if self._begun is not None:
                self._state = "ACK"
            else:
                self.start()

    def begin_before_running(self) -> bool:
        """Call `begin`, and wait until that has left this process, so that a crash cannot make the
        task run again. Return False if the session has ended, which requeues the message."""
        self.begin()
        try:
            if self._begun is None and not self.acknowledged:  # the nodes are too old for `begin`
                self.ack()
            self.client.io_thread().wait_until_sent()
        except (RaftMQError, BrokerUnavailable):
            return False
        return True

    def ack(self, multiple: bool = False) -> None:
        """Acknowledge the message, unless the worker has done that ahead of Celery."""
        if self._begun is None and not (self.lifecycle and self._state == "ACK"):
            super().ack(multiple)

    def reject(self, requeue: bool = False) -> None:
        if self._begun is None:
            super().reject(requeue)
        else:
            self.end(Outcome.REQUEUE if requeue else Outcome.DROP)

    def end(self, outcome: Outcome = Outcome.ENDED) -> None:
        """Settle the message if `begin` was called. Later calls do nothing."""
        if self._begun is not None and not self._has_ended:
            self._has_ended = True
            self.channel.end(self._begun, outcome)

    def finish(self) -> None:
        """Remove the message from its queue, unless it is settled or the connection is lost."""
        if self._begun is not None:
            self.end()
        elif not self.acknowledged:
            with contextlib.suppress(BrokerUnavailable):
                self.ack()

    def release(self) -> None:
        """Return the message to its queue as if it had not been delivered, unless the connection is
        lost."""
        self.delivery.end = b""
        if self._begun is not None:
            self.end(Outcome.RELEASE)
        else:
            with contextlib.suppress(BrokerUnavailable):
                self.channel.release(self.delivery_tag)

    def start(self) -> None:
        """Tell the broker that a worker runs the task, if a rate limit counts it."""
        self.channel.start(self.delivery_tag)

    def hold(self, seconds: float) -> None:
        """Return the message of a running task to its place, and let its key wait."""
        self._state, self._has_ended = "REQUEUED", True
        self.channel.hold(self.delivery_tag, self._begun, seconds)

    def came_again_as(self, again: Message) -> bool:
        """Whether this message of a running task was redelivered, because its session was lost."""
        is_same = self.run_id == again.run_id and self.delivery.queue == again.delivery.queue
        return self._begun is not None and is_same

    def continue_as(self, again: Message) -> None:
        """Settle the new delivery instead, when the run finishes. Another thread may call `end`
        meanwhile."""
        again.begin()
        before, self.delivery = self.delivery, again.delivery
        self.channel, self._begun = again.channel, again._begun
        again.delivery.end = again.delivery.end or before.end
        if self._has_ended:
            again.end()


def to_content(
    body: str | bytes,
    priority: int | None,
    content_type: str | None,
    content_encoding: str | None,
    headers: dict[str, Any] | None,
    properties: dict[str, Any] | None,
) -> Content:
    """Return the content for Kombu's `prepare_message`. The properties are copied."""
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
        except LookupError:  # "binary" and others are not text encodings
            return body.encode()
    except UnicodeEncodeError as error:
        raise Unsendable(f"the body cannot be encoded: {error}") from error


def encode_message(
    message: Content | str | bytes, eta_lead_ms: int = 0
) -> tuple[int, dict[str, Any] | None, bytes]:
    """Return (priority, options, payload) for a publish. A body without properties is sent as it
    is.

    eta_lead_ms: see `envelope_options`. Raise a channel error 406 if `expiration` or a header is
    not valid, and `Unsendable` if headers or properties are not plain data.
    """
    if not isinstance(message, Content):
        message = to_content(message, None, None, None, None, None)
    properties = message.properties
    headers = with_key(properties, message.headers)
    if headers.get("task") == CHORD_UNLOCK:
        headers = without_chord_arguments(headers)
    if headers is not message.headers:
        message = Content(properties, headers, message.body)
    if not _TEXTS.issuperset(map(type, message.headers)):  # subclasses of str are allowed
        for name in message.headers:
            if not isinstance(name, str):
                raise Unsendable(f"headers: the name {name!r} is not a string")
    try:
        payload = encode_content(message)
    except UNENCODABLE:
        message = _converted(message)
        try:
            payload = encode_content(message)
        except UNENCODABLE as error:
            raise Unsendable(f"{_unencodable(message)} is not plain data: {error}") from error
    options = envelope_options(properties, message.headers, eta_lead_ms)
    return envelope_priority(properties), options, payload


def _converted(message: Content) -> Content:
    """Return a message that could not be encoded with the values that can be converted."""
    properties = message.properties
    try:
        encode_content(Content(properties, {}, b""))
    except UNENCODABLE:
        properties = _amqp_properties(properties)
    headers, escaped = encodable_headers(message.headers)
    if escaped:
        properties = {**properties, ESCAPED: escaped}
    return Content(properties, headers, message.body)


def _unencodable(content: Content) -> str:
    """Return the name of the first property or header that cannot be sent."""
    for table, what in ((content.properties, "property"), (content.headers, "header")):
        for name, value in table.items():
            try:
                encode_content(Content({}, {name: value}, b""))
            except UNENCODABLE:
                return f"{what} {name!r}"
    return "the message"


def _amqp_properties(given: dict[str, Any]) -> dict[str, Any]:
    """Remove properties that AMQP does not have. Applications pass them to `publish` by accident,
    and py-amqp drops them too. `reply_to` may be a `kombu.Queue`, whose name is known only after it
    is declared."""
    properties = {key: given[key] for key in _AMQP if key in given}
    reply_to = properties.get("reply_to")
    if reply_to is not None:
        properties["reply_to"] = getattr(reply_to, "name", reply_to)
    return properties
