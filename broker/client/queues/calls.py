"""`Client` methods for publishing messages, individually or through a pipeline.

A pipeline publishes without waiting for each confirm, up to a window of unconfirmed messages:

    with client.pipeline() as pipeline:
        for payload in payloads:
            pipeline.publish(payload, routing_key="orders")
    # Every message is now confirmed, or the first error has been raised.
"""

import time
from typing import Any

from broker import protocol as p
from broker.client.session.calls import WINDOW, WINDOW_BYTES, Call, PublishGroup
from broker.client.session.checks import (
    check_message,
    check_name,
    encode_payload,
    signature_of,
)
from broker.client.session.io_thread import IoThread, raise_copy
from broker.client.session.session import Session
from broker.errors import (
    ConfigError,
    ContentTooLarge,
)
lazy from broker.client.queues.topology import Policy, QueueInfo  # noqa: F401  for old pickles


class Pending(Call):
    """Future that completes when the broker confirms or rejects a published message."""

    __slots__ = ("_io", "_timeout")

    def __init__(self, group: PublishGroup, io: IoThread, timeout: float) -> None:
        super().__init__(group)
        self._io = io
        self._timeout = timeout

    def wait(self, timeout: float | None = None) -> None:
        """Block until the broker confirms the message.

        If the client has failed, raise the error that caused the failure.

        Args:
            timeout: Seconds to wait, or None for the client's default.

        Raises:
            Refused: The broker rejected the message.
            DeadlineExceeded: The timeout expired.
        """
        self._io.wait(self, self._timeout if timeout is None else timeout)

    @property
    def _attempt(self) -> tuple[int, int]:
        """The (session, seq) that identifies this publish in the cluster."""
        return self._io.core.session, self.seq

    def withdraw(self) -> None:
        """Stop resending the message. The broker may already have accepted it."""
        self._io.submit(self._io.core.withdraw, self)


class Pipeline:
    """Publishes a batch of messages and waits for all of their confirms together.

    A pipeline is not thread-safe.
    """

    def __init__(self, session: Session, *, window: int, window_bytes: int) -> None:
        """Allow up to `window` unconfirmed messages, totaling about `window_bytes` bytes."""
        assert window > 0 and window_bytes > 0
        self._session = session
        self._group = PublishGroup(window, window_bytes)
        self._io: IoThread | None = None

    def publish(
        self,
        payload: bytes | p.Content,
        exchange: str = "",
        routing_key: str = "",
        *,
        mandatory: bool | None = None,
        priority: int = 0,
        options: dict[str, Any] | None = None,
        timeout: float | None = None,
    ) -> Pending:
        """Send a message and return a future for its confirm.

        If the window is full, block for up to `timeout` seconds. See `Client.publish` for the other
        arguments.

        Raises:
            DeadlineExceeded: The window remained full. The message was not sent.
        """
        session = self._session
        io = session.io_thread()
        if io is not self._io:
            self._io = io
            self._group = PublishGroup(self._group.window, self._group.window_bytes)
        if type(payload) is not bytes:
            payload = encode_payload(payload)  # type: ignore[arg-type]
        check_publish(io, exchange, routing_key, payload)
        check_message(mandatory, priority, options)
        group = self._group
        size = len(payload)
        if (
            group.unconfirmed + len(io.commands) >= group.window
            or group.unconfirmed_bytes > group.window_bytes - size
        ):
            io.wait_for_space(group, size, session.timeout if timeout is None else timeout)
        pending = Pending(group, io, session.timeout)
        io.submit(
            io.core.publish, pending, exchange, routing_key, mandatory, priority, options, payload
        )
        return pending

    def flush(self, timeout: float | None = None) -> None:
        """Wait for all outstanding confirms, and raise the first error since the last flush.

        After `DeadlineExceeded`, the client keeps resending the unconfirmed messages.
        """
        io, group = self._io, self._group
        if io is None:
            return
        call = Call()
        io.submit(io.core.flush, call, group)
        io.wait(call, self._session.timeout if timeout is None else timeout)
        error, group.error = group.error, None
        if error is not None:
            raise_copy(error)

    def __enter__(self) -> Pipeline:
        return self

    def __exit__(self, kind: object, error: BaseException | None, traceback: object) -> None:
        """Wait for all confirms, unless the block raised an exception that must not be masked."""
        if kind is None:
            self.flush()


class Publishing(Session):
    """`Client` mixin for publishing messages."""

    _publish_window = WINDOW
    _publish_window_bytes = WINDOW_BYTES
    _pipeline: Pipeline

    def publish(
        self,
        payload: bytes | p.Content,
        exchange: str = "",
        routing_key: str = "",
        *,
        mandatory: bool | None = None,
        priority: int = 0,
        options: dict[str, Any] | None = None,
        timeout: float | None = None,
    ) -> None:
        """Publish a message and wait until it is durably stored in every matching queue.

        Args:
            payload: The message, as a `Content` or as raw bytes.
            exchange: The exchange. The default exchange, "", routes by queue name.
            routing_key: The routing key.
            mandatory: Whether to raise `NoRoute` instead of dropping an unroutable message. By
                default, only fanout and topic exchanges drop it.
            priority: The message priority, from 0 to 9.
            options: Broker options for this message, such as `dedup_id`.
            timeout: Seconds to wait for the confirm, or None for the client's default.

        Raises:
            NoRoute: No queue matches.
            ContentTooLarge: The message exceeds the cluster's limits. Nothing was sent.
            DeadlineExceeded: The message may or may not have been published. The client stops
                resending it.
        """
        ends = time.monotonic() + (self.timeout if timeout is None else timeout)
        io = self.io_thread(timeout)
        if type(payload) is not bytes:
            payload = encode_payload(payload)  # type: ignore[arg-type]
        check_publish(io, exchange, routing_key, payload)
        check_message(mandatory, priority, options)
        call = Call()
        io.submit(
            io.core.publish, call, exchange, routing_key, mandatory, priority, options, payload
        )
        self.wait(io, call, ends)

    @signature_of(Pipeline.publish)
    def publish_nowait(self, *args: Any, **options: Any) -> Pending:
        """Publish a message without waiting for the broker to confirm it.

        If the broker rejects the message, `flush` or `Pending.wait` raises the error. If the
        publish window is full, this method blocks for up to `timeout` seconds.

        Raises:
            DeadlineExceeded: The window remained full. The message was not sent.
        """
        return self._pipeline.publish(*args, **options)

    def flush(self, timeout: float | None = None) -> None:
        """Wait for the confirms of all `publish_nowait` calls, and raise the first error if any."""
        self._pipeline.flush(timeout)

    def pipeline(self, window: int | None = None) -> Pipeline:
        """Return a new `Pipeline` that allows up to `window` unconfirmed messages."""
        if window is not None and window <= 0:
            raise ConfigError(f"window is {window}; it must be greater than 0")
        return Pipeline(
            self,
            window=self._publish_window if window is None else window,
            window_bytes=self._publish_window_bytes,
        )


def check_publish(io: IoThread, exchange: str, routing_key: str, payload: bytes) -> None:
    """Raise an error if a message is too large, or its exchange or routing key is invalid."""
    body_max, header_max = io.core.body_bytes_max, io.core.header_bytes_max
    if body_max is not None and header_max is not None:
        fault = p.content_fault(payload, body_max, header_max)
        if fault:
            raise ContentTooLarge(fault)
    check_name("exchange", exchange)
    check_name("routing_key", routing_key)
