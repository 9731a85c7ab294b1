"""Limits how many large messages a port receives concurrently, and paces them beside small ones.

    a large message begins --> its connection is not read --> admitted --> complete --> taken

Without the limit, the partial messages of many clients could use all memory. A node also needs a
long time for a large message, in which it serves no other client. So while other clients are
active, large messages are admitted at a limited rate.
"""

from __future__ import annotations

import math
from asyncio import AbstractEventLoop, TimerHandle
from typing import Final

from broker.server.net.connection import Connection

ACTIVE_MESSAGES: Final = 10
"""With this many small messages or log entries in a second, other clients count as active. Entries
reveal the clients of other nodes, which wait for the same replicas."""
OWN_MESSAGES: Final = 3
"""Each large message causes about this many itself: its publish, delivery and acknowledgement."""
PACED_S_MAX: Final = 1.0
"""The rate holds a message back for no longer, because clients send it again after two seconds."""
SLOW_S: Final = 2.0
"""A message that takes longer to arrive stops counting, so a slow link blocks no others."""


class LargeMessages:
    def __init__(self, loop: AbstractEventLoop, bytes_per_s: int) -> None:
        self._bytes_per_s = bytes_per_s
        self.bytes_max: float = math.inf  #: of the admitted messages; one always fits
        self.small = 0  #: messages that the port has taken
        self.entries = 0  #: that the node has applied
        self._loop = loop
        self._waiting: dict[Connection, tuple[int, float]] = {}
        self._admitted: dict[Connection, tuple[int, float]] = {}  #: size, and since when
        self._next_s = self._counted_s = -math.inf
        self._counted = 0, 0  #: `small` and `entries` at `_counted_s`
        self._own, self._is_shared = 0, False
        self._timer: TimerHandle | None = None

    def request(self, connection: Connection, size: int) -> None:
        if connection not in self._admitted:
            self._waiting.setdefault(connection, (size, self._loop.time()))
            connection.hold(True)
            self._admit()

    def release(self, connection: Connection) -> None:
        """Call this when a large message was taken, or its connection has ended."""
        self._waiting.pop(connection, None)
        if self._admitted.pop(connection, None) is not None:
            self._admit()

    def _admit(self) -> None:
        now = self._loop.time()
        if now >= self._counted_s + 1:
            small, entries = self._counted
            others = max(self.small - small, self.entries - entries) - self._own
            self._is_shared = others >= ACTIVE_MESSAGES * (now - self._counted_s)
            self._counted, self._counted_s, self._own = (self.small, self.entries), now, 0
        for connection, (size, asked_s) in list(self._waiting.items()):
            used = sum(each for each, since in self._admitted.values() if now - since < SLOW_S)
            due_s = min(self._next_s, asked_s + PACED_S_MAX) if self._is_shared else now
            if now < due_s or (used and used + size > self.bytes_max):
                if self._timer is not None:
                    self._timer.cancel()
                at = due_s if now < due_s else now + SLOW_S / 4
                self._timer = self._loop.call_at(at, self._admit)
                return
            del self._waiting[connection]
            self._admitted[connection] = size, now
            self._own += OWN_MESSAGES
            self._next_s = now + size / self._bytes_per_s
            connection.hold(False)
