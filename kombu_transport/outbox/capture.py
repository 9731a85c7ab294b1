"""Turns the messages that Celery publishes inside an outbox block into table rows.

Celery is given an ordinary Kombu producer whose channel only records. Routers, serializers and
signals therefore run as usual, in the caller's context, and no connection is opened.
"""

import secrets
from collections.abc import Callable, Iterator
from contextlib import contextmanager, nullcontext
from contextvars import ContextVar
from dataclasses import dataclass
from functools import cache, wraps
from typing import Any, Final, Protocol
from weakref import WeakKeyDictionary

import msgspec
from amqp.protocol import queue_declare_ok_t
from kombu import Producer, Queue
from kombu.transport.base import StdChannel, to_rabbitmq_queue_arguments

from broker.client.session.checks import check_name
from broker.errors import Code, ConfigError, RaftMQError
from broker.protocol import Content, content_fault, headers_of
from broker.wire.task_ends import NAME_MAX, sanitize_name
from kombu_transport.config import options as transport_options
from kombu_transport.envelope import node_headers_error
from kombu_transport.errors import refusal, translate_error
from kombu_transport.message import encode_message, to_content
from kombu_transport.outbox.options import application_name, outbox_options
from kombu_transport.outbox.rows import Declaration, Row, StoredMessage, now_us
from kombu_transport.patching import Patch, install
from kombu_transport.publishing.retries import IS_FOLLOW_UP
from kombu_transport.publishing.sending import SENDING
from kombu_transport.runtime.locks import get_app_link

SWEEP_DELAY_US: Final = 2_000_000
"""Age at which the sweeper takes a row. Until then, the process that wrote it probably will."""
_FLAGS: Final = ("passive", "durable", "auto_delete")


class Transaction(Protocol):
    """A database transaction to which rows can be added."""

    def add(self, app: Any, row: Row) -> None:
        """Insert a row, and arrange for it to be sent after the commit."""


@dataclass(slots=True)
class _Block:
    transaction: Transaction | None  #: None after the block, which a copied context can outlive
    is_in_follow_up: bool  #: the block was entered in an errback, which Celery calls inline


_BLOCK: ContextVar[_Block | None] = ContextVar("raftmq_outbox", default=None)
_last_us = 0


def current_transaction() -> Transaction | None:
    """Return the transaction of the innermost outbox block, or None to publish directly.

    A task's retry or replacement bypasses the outbox. Celery raises an exception after sending it,
    which would roll the row back and lose the task.
    """
    block = _BLOCK.get()
    if block is None or (IS_FOLLOW_UP.get() and not block.is_in_follow_up):
        return None
    return block.transaction


@cache
def require_patches(patches: tuple[Patch, ...]) -> None:
    """Install patches without which tasks would bypass the outbox, or raise `ConfigError`."""
    if missing := install(patches):
        raise ConfigError(
            f"the outbox does not support this version of Celery, which lacks {missing[0]}"
        )


@contextmanager
def capturing(transaction: Transaction) -> Iterator[None]:
    """Add the messages that are published inside the block to `transaction`."""
    require_patches(OUTBOX_PATCHES)
    block = _Block(transaction, IS_FOLLOW_UP.get())
    token = _BLOCK.set(block)
    try:
        yield
    finally:
        block.transaction = None
        _BLOCK.reset(token)


def capturing_in_outbox(producer_or_acquire: Callable[..., Any], _: object) -> Callable[..., Any]:
    @wraps(producer_or_acquire)
    def producer_for_block(app: Any, /, *args: Any, **options: Any) -> Any:
        transaction = current_transaction()
        if transaction is None or app.conf.task_always_eager:
            return producer_or_acquire(app, *args, **options)
        return nullcontext(
            _RecordingProducer(RecordingChannel(app, transaction), auto_declare=False)
        )

    return producer_for_block


def rejecting_chords(send: Callable[..., Any], _: object) -> Callable[..., Any]:
    @wraps(send)
    def send_outside_outbox(self: Any, /, *args: Any, **kwargs: Any) -> Any:
        if current_transaction() is not None and not self.app.conf.task_always_eager:
            raise ConfigError(
                "a chord cannot be sent through the outbox, because it writes to the result "
                "backend immediately; send a task that starts the chord"
            )
        return send(self, *args, **kwargs)

    return send_outside_outbox


def rejecting_direct_tasks(publish: Callable[..., Any], _: object) -> Callable[..., Any]:
    @wraps(publish)
    def publish_unless_task(producer: Any, /, body: Any, *args: Any, **options: Any) -> Any:
        is_direct = current_transaction() is not None and type(producer) is not _RecordingProducer
        if is_direct and _is_transactional(options.get("headers"), body):
            raise ConfigError(
                "the task was not sent, because it would bypass the outbox; use delay() or "
                "send_task(), and a version of Celery that RaftMQ supports"
            )
        return publish(producer, body, *args, **options)

    return publish_unless_task


def _is_transactional(*parts: object) -> bool:
    """Return whether a message's headers or body are those of a task that belongs in the outbox."""
    if (sending := SENDING.get()) is not None and sending.app.conf.task_always_eager:
        return False
    return any(
        isinstance(each, dict) and {"task", "id", "retries"} <= each.keys() for each in parts
    )


OUTBOX_PATCHES: Final = (
    Patch(
        "celery.app.base:Celery.producer_or_acquire",
        capturing_in_outbox,
        "A message in an outbox block must be stored before any connection is used.",
    ),
    Patch(
        "celery.canvas:_chord.apply_async",
        rejecting_chords,
        "A chord writes to the result backend, which cannot be rolled back.",
    ),
    Patch(
        "kombu.messaging:Producer.publish",
        rejecting_direct_tasks,
        "If Celery used another producer, the task of a rolled-back transaction would run.",
    ),
)
"""Installed when the application first enters an outbox block."""


class _OfflineConnection:
    """Stands in for a `kombu.Connection` that is never opened."""

    def __init__(self, app: Any) -> None:
        self._connection = app.connection_for_write()
        self.client = self
        self.eta_lead_ms = round(transport_options.parse(self.transport_options).eta_lead * 1000)

    def __getattr__(self, name: str) -> Any:
        return getattr(self._connection, name)

    @property
    def declared_entities(self) -> set[int]:
        """Always empty, because every row must contain its own declarations."""
        return set()

    def ensure(self, _: object, function: Callable[..., Any], **policy: Any) -> Callable[..., Any]:
        """Return `function` without retries, which would hide a database error."""
        return function


_connections: WeakKeyDictionary[Any, _OfflineConnection] = WeakKeyDictionary()


def _offline_connection(app: Any) -> _OfflineConnection:
    """Raises `ConfigError` if the broker is unsuitable, which must happen before the commit."""
    get_app_link(app, "outbox")
    return _connections.get(app) or _connections.setdefault(app, _OfflineConnection(app))


class _RecordingProducer(Producer):
    def maybe_declare(self, entity: Any, *args: Any, **options: Any) -> Any:
        """Note that the message is meant for a queue, even one with `no_declare`."""
        self.channel.expects_queue |= isinstance(entity, Queue)
        return super().maybe_declare(entity, *args, **options)


class RecordingChannel(StdChannel):
    """A Kombu channel that adds each message, with the declarations before it, to a transaction."""

    def __init__(self, app: Any, transaction: Transaction) -> None:
        self.connection: Any = _offline_connection(app)
        self._app, self._transaction = app, transaction
        self._declarations: list[Declaration] = []
        self._exclusive: set[str] = set()
        self.expects_queue = False  #: whether the next message must be routable

    def prepare_message(self, *parts: Any) -> Content:
        return to_content(*parts)

    def basic_publish(
        self, message: Content, exchange: str = "", routing_key: str = "", **_: Any
    ) -> None:
        app, routing_key = self._app, routing_key or ""
        priority, options, payload = encode_message(message, self.connection.eta_lead_ms)
        _validate(app, exchange, routing_key, payload)
        declarations, self._declarations = self._declarations, []
        expects_queue, self.expects_queue = self.expects_queue, False
        created_us = _increasing_us()
        stored = StoredMessage(
            payload=payload,
            exchange=exchange,
            routing_key=routing_key,
            priority=priority,
            options=options or {},
            # Events and broadcasts may have no recipient.
            mandatory=not exchange or expects_queue,
            declarations=declarations,
            created_ms=created_us // 1000,
            vhost=get_app_link(app, "outbox").address.vhost,
        )
        name, id = (sanitize_name(message.headers.get(each)) for each in ("task", "id"))
        row = Row(
            id=secrets.token_hex(16),
            application=application_name(app),
            due_us=created_us + SWEEP_DELAY_US,
            task=ascii(f"{name[:NAME_MAX]}[{id[:NAME_MAX]}]")[1:-1] if name else "",
            message=msgspec.msgpack.encode(stored),
        )
        self._transaction.add(app, row)

    def prepare_queue_arguments(self, arguments: dict[str, Any], **options: Any) -> Any:
        return to_rabbitmq_queue_arguments(arguments, **options)

    def exchange_declare(self, exchange: str, type: str, **given: Any) -> None:
        self._record("declare_exchange", (exchange, type), given, *_FLAGS)

    def queue_declare(self, queue: str, **given: Any) -> queue_declare_ok_t:
        if given.get("exclusive"):  # such a queue belongs to the connection that consumes it
            self._exclusive.add(queue)
        else:
            self._record("declare_queue", (queue,), given, *_FLAGS)
        return queue_declare_ok_t(queue, 0, 0)

    def queue_bind(self, queue: str, exchange: str, routing_key: str, **given: Any) -> None:
        if queue not in self._exclusive:
            self._record("bind_queue", (queue, exchange, routing_key or ""), given)

    def _record(self, method: str, args: tuple[str, ...], given: Any, *flags: str) -> None:
        options: dict[str, Any] = {flag: bool(given.get(flag)) for flag in flags}
        options["arguments"] = given.get("arguments") or None
        self._declarations.append(Declaration(method, args, options))


def _validate(app: Any, exchange: str, routing_key: str, payload: bytes) -> None:
    """Raise the error with which the broker would reject a message, before the commit."""
    limits = outbox_options(app)
    if fault := content_fault(payload, limits.body_bytes_max, limits.header_bytes_max):
        raise refusal(fault, Code.CONTENT_TOO_LARGE)
    if fault := node_headers_error(headers_of(payload)):
        raise refusal(fault, Code.PRECONDITION_FAILED)
    try:
        check_name("exchange", exchange)
        check_name("routing_key", routing_key)
    except RaftMQError as error:
        raise translate_error(error) from error


def _increasing_us() -> int:
    """Return the current time, later than in any earlier call, so that rows keep their order."""
    global _last_us
    _last_us = max(_last_us + 1, now_us())
    return _last_us
