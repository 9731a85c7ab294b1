"""A batch of messages that are confirmed together: `kombu.Producer.batch` publishes through it.

The batch collects encoded messages until it has `max_size` of them or `flush` is called. Then it
sends all of them and waits for all confirms, so that the cluster commits them together.
"""

from __future__ import annotations

from collections import deque
from typing import Any, Protocol

from broker.client import Pending
from broker.errors import NoRoute, RaftMQError, Unavailable
from broker.protocol import Content
from kombu_transport.errors import BrokerUnavailable, translated
from kombu_transport.message import encode_message
from kombu_transport.publishing.missing_queues import needs_queue

BATCH_BYTES_MAX = 16 << 20
"""A batch with more payload than this is sent at once, whatever its number of messages."""


class OpenChannel(Protocol):
    """The part of a channel that a batch uses."""

    connection: Any  #: None when the channel is closed


class PublishBatch:
    """A batch of one channel, for use in one thread."""

    def __init__(self, channel: OpenChannel, max_size: int) -> None:
        self.channel = channel
        self._max_size = max_size
        self._waiting: list[tuple[bytes, str, str, bool, int, dict[str, Any] | None]] = []
        self._waiting_bytes = 0
        self._sent: deque[Pending] = deque()  #: sent, but not known to be confirmed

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
        """Add a message. If the batch is full, send it and raise as `flush`."""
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
        """Send all collected messages, and return when all of them are confirmed.

        Raise a recoverable connection error if a message has no confirm, and a channel error if the
        broker refused one. In both cases the other messages may have been published.
        """
        failed = self._send()
        pendings, self._sent = self._sent, deque()
        for pending in pendings:
            try:
                pending.wait()
            except Unavailable as error:
                # This error concerns all messages, so it replaces a refusal. Do not wait for the
                # others, because each could take as long again.
                failed = error
                break
            except RaftMQError as error:
                failed = failed or error
        if failed is not None:
            if isinstance(failed, NoRoute) and self.channel.connection is not None:
                self.channel.connection.forget_declared()
            raise translated(failed) from failed

    def _send(self) -> RaftMQError | None:
        """Send the collected messages. Return the error that stopped this, if any."""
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
        """Drop the collected messages."""
        self._waiting.clear()
        self._waiting_bytes = 0

    def close(self) -> None:
        """Drop the collected messages. A closed batch sends nothing."""
        self.discard()
