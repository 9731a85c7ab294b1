"""Publishes the tasks of a group without waiting for each confirm.

    publish --> sent --confirmed--> done
                   \\--no answer, no queue, no room--> lost: the caller publishes it again

If the tasks of a group are created slowly, the first ones run meanwhile.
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
from kombu_transport.errors import translated
from kombu_transport.publishing.missing_queues import needs_queue

if TYPE_CHECKING:
    from broker.client import Client


class Sent(NamedTuple):
    """A message with its exchange and routing key."""

    message: Content | str | bytes
    exchange: str
    routing_key: str


class Stream:
    """The messages that one thread publishes through one channel."""

    def __init__(self, window: int) -> None:
        """window: most unconfirmed messages at a time."""
        self._window = window
        self._thread = get_ident()
        self._under_way: deque[tuple[Pending, Sent, float]] = deque()
        self._lost: list[Sent] = []
        self._refused: RaftMQError | None = None

    @property
    def is_mine(self) -> bool:
        """Whether the calling thread publishes the group. Another thread with the same producer
        waits for its own messages."""
        return get_ident() == self._thread

    def publish(
        self, client: Client, sent: Sent, priority: int, options: dict[str, Any] | None, data: bytes
    ) -> None:
        """Send a message. If the window is full, first wait for the oldest one.

        Raise only errors of this message. After an error of another message, the caller would
        repeat this one.
        """
        while len(self._under_way) >= self._window:
            self._wait()
        pending = client.publish_nowait(
            data,
            sent.exchange,
            sent.routing_key,
            mandatory=needs_queue(sent.exchange, options),
            priority=priority,
            options=options,
        )
        self._under_way.append((pending, sent, time.monotonic() + client.timeout))

    def finish(self) -> list[Sent]:
        """Wait for all messages. Return those without a confirm that can be published again.

        Raise a channel error if the broker refused one permanently. The others may have been
        published.
        """
        while self._under_way:
            self._wait()
        if self._refused is not None:
            raise translated(self._refused) from self._refused
        return self._lost

    def _wait(self) -> None:
        pending, sent, ends = self._under_way.popleft()
        try:
            pending.wait(max(0.0, ends - time.monotonic()))
        except (Unavailable, ResourceExhausted, NoRoute):
            pending.withdraw()
            self._lost.append(sent)
        except RaftMQError as error:
            self._refused = self._refused or error


class Block(Stream):
    """The messages that are published within `publish_together`, through any channels."""

    is_open = True

    @property
    def is_mine(self) -> bool:
        """Whether a message may wait for the end of the block: see `BLOCK`."""
        return self.is_open


BLOCK: ContextVar[Block | None] = ContextVar("raftmq_block", default=None)
"""The innermost block in which the caller publishes."""
