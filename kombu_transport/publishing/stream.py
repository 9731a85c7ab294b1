"""Pipelined publishing, which sends messages without waiting for each confirm.

A message that gets no response, is unroutable or hits a broker limit is considered lost, and is
returned to the caller for republishing.

Messages are sent immediately, so if a group's tasks are generated slowly, the first ones can run in
the meantime.
"""

from __future__ import annotations

import time
from collections import deque
from contextvars import ContextVar
from threading import get_ident
from typing import TYPE_CHECKING, Any, NamedTuple

from broker.client import Pending
from broker.errors import NoRoute, RaftMQError, ResourceExhausted, Unavailable
from broker.protocol import Content
from kombu_transport.errors import translate_error
from kombu_transport.publishing.missing_queues import needs_queue

if TYPE_CHECKING:
    from broker.client import Client


class SentMessage(NamedTuple):
    """A published message, kept with its exchange and routing key for republishing."""

    message: Content | str | bytes
    exchange: str
    routing_key: str


class PublishPipeline:
    """A pipeline of messages that one thread publishes on one channel."""

    def __init__(self, window: int) -> None:
        """Create a pipeline that allows at most `window` unconfirmed messages."""
        self._window = window
        self._thread = get_ident()
        self._unconfirmed: deque[tuple[Pending, SentMessage, float]] = deque()
        self._lost: list[SentMessage] = []
        self._rejection: RaftMQError | None = None
        self.outage: Unavailable | None = None  #: set if a lost message may have been stored

    @property
    def accepts_caller(self) -> bool:
        """Whether the calling thread owns this pipeline. Other threads publish synchronously."""
        return get_ident() == self._thread

    def publish(
        self,
        client: Client,
        sent: SentMessage,
        priority: int,
        options: dict[str, Any] | None,
        data: bytes,
    ) -> None:
        """Send a message, first waiting for the oldest confirm if the window is full.

        Failures of earlier messages are not raised here, because the caller would respond by
        retrying the wrong message.
        """
        while len(self._unconfirmed) >= self._window:
            self._wait()
        pending = client.publish_nowait(
            data,
            sent.exchange,
            sent.routing_key,
            mandatory=needs_queue(sent.exchange, options),
            priority=priority,
            options=options,
        )
        self._unconfirmed.append((pending, sent, time.monotonic() + client.timeout))

    def finish(self) -> list[SentMessage]:
        """Wait for all confirms, and return the unconfirmed messages that can be republished.

        Raises a channel error if the broker rejected a message permanently. The other messages may
        have been published.
        """
        while self._unconfirmed:
            self._wait()
        if self._rejection is not None:
            raise translate_error(self._rejection) from self._rejection
        return self._lost

    def _wait(self) -> None:
        pending, sent, ends = self._unconfirmed.popleft()
        try:
            pending.wait(max(0.0, ends - time.monotonic()))
        except (Unavailable, ResourceExhausted, NoRoute) as error:
            if isinstance(error, Unavailable):
                self.outage = error
            pending.withdraw()
            self._lost.append(sent)
        except RaftMQError as error:
            self._rejection = self._rejection or error


class BlockPipeline(PublishPipeline):
    """The pipeline of a `publish_together` block, which can span several channels."""

    is_open = True

    @property
    def accepts_caller(self) -> bool:
        """Whether the caller may use this pipeline. True for all threads until the block exits."""
        return self.is_open


BLOCK: ContextVar[BlockPipeline | None] = ContextVar("raftmq_block", default=None)
"""The innermost `publish_together` block of the current context."""
