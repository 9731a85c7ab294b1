"""The implementation of `kombu.Producer.batch`, which confirms many messages together.

A batch buffers encoded messages until it has `max_size` of them or `flush` is called. It then sends
them all before waiting for any confirm, so that the cluster can commit them together.
"""

from collections import deque
from typing import Any, Protocol

from broker.client import Pending
from broker.errors import NoRoute, RaftMQError, Unavailable
from broker.protocol import Content
from kombu_transport.errors import BrokerUnavailable, translate_error
from kombu_transport.message import encode_message
from kombu_transport.publishing.missing_queues import needs_queue

BATCH_BYTES_MAX = 16 << 20
"""Buffered payload size in bytes at which a batch is flushed, regardless of its message count."""


class OpenChannel(Protocol):
    """The subset of `Channel` that a batch depends on."""

    connection: Any  #: None once the channel is closed


class PublishBatch:
    """A publish batch on one channel. Not thread-safe."""

    def __init__(self, channel: OpenChannel, max_size: int) -> None:
        self.channel = channel
        self._max_size = max_size
        self._waiting: list[tuple[bytes, str, str, bool, int, dict[str, Any] | None]] = []
        self._waiting_bytes = 0
        self._sent: deque[Pending] = deque()  #: sent, but not yet known to be confirmed

    def publish(
        self,
        message: Content | str | bytes,
        exchange: str = "",
        routing_key: str = "",
        mandatory: bool = False,
        immediate: bool = False,
        timeout: float | None = None,
        confirm_timeout: float | None = None,
    ) -> None:
        """Add a message, and flush the batch if it is full. See `flush` for errors."""
        connection = self.channel.connection
        if connection is None:
            raise BrokerUnavailable("publish: the channel is closed")
        priority, options, payload = encode_message(message, connection.eta_lead_ms)
        must = bool(mandatory) or needs_queue(exchange, options)
        self._waiting.append((payload, exchange, routing_key or "", must, priority, options))
        self._waiting_bytes += len(payload)
        if len(self._waiting) >= self._max_size or self._waiting_bytes >= BATCH_BYTES_MAX:
            self.flush()

    def flush(self) -> None:
        """Send all buffered messages and wait for their confirms.

        Raises a recoverable connection error if a message was not confirmed, or a channel error if
        the broker rejected one. In either case, the other messages may have been published.
        """
        failed = self._send()
        pendings, self._sent = self._sent, deque()
        for pending in pendings:
            try:
                pending.wait()
            except Unavailable as error:
                # This error affects every message, so it takes precedence over a rejection. Stop
                # waiting, because each remaining message could time out in turn.
                failed = error
                break
            except RaftMQError as error:
                failed = failed or error
        if failed is not None:
            if isinstance(failed, NoRoute) and self.channel.connection is not None:
                self.channel.connection.clear_declaration_cache()
            raise translate_error(failed) from failed

    def _send(self) -> RaftMQError | None:
        """Send the buffered messages. Return the error that interrupted sending, or None."""
        connection = self.channel.connection
        if connection is None:
            raise BrokerUnavailable("flush: the channel is closed")
        waiting, self._waiting, self._waiting_bytes = self._waiting, [], 0
        try:
            for payload, exchange, routing_key, mandatory, priority, options in waiting:
                self._sent.append(
                    connection.broker.publish_nowait(
                        payload,
                        exchange,
                        routing_key,
                        mandatory=mandatory,
                        priority=priority,
                        options=options,
                    )
                )
        except RaftMQError as error:
            return error
        return None

    def discard(self) -> None:
        """Discard the buffered messages."""
        self._waiting.clear()
        self._waiting_bytes = 0

    def close(self) -> None:
        """Close the batch, discarding any messages that have not been sent."""
        self.discard()
