"""Admission control for large messages: limits their concurrency and their rate.

When a large message starts to arrive, the node stops reading from its connection until the message
is admitted. The message then counts toward the limit until it has been consumed.

Without a limit, partly received messages from many clients could exhaust memory. A large message
also blocks the node's event loop for a long time, so large messages are admitted at a limited rate
while other clients are active.
"""

import math
from asyncio import AbstractEventLoop, TimerHandle
from typing import Final

from broker.server.net.connection import Connection

ACTIVE_MESSAGES: Final = 10
"""Rate of small messages or log entries per second at which other clients count as active.

Log entries are counted because they reveal the activity of clients on other nodes, which depend on
the same replicas.
"""
OWN_MESSAGES: Final = 3
"""Approximate number of small messages that result from publishing and consuming a large one.

They are not counted as activity of other clients.
"""
PACED_S_MAX: Final = 1.0
"""Maximum seconds that the rate limit delays a message, because clients resend after two."""
SLOW_S: Final = 2.0
"""Seconds after which a partly received message no longer counts toward the size limit.

This keeps a slow connection from blocking the others.
"""


class LargeMessages:
    def __init__(self, loop: AbstractEventLoop, bytes_per_s: int) -> None:
        self._bytes_per_s = bytes_per_s
        self.bytes_max: float = math.inf  #: limit on admitted bytes; one message always fits
        self.small = 0  #: number of small messages that the port has consumed
        self.entries = 0  #: number of log entries that the node has applied
        self._loop = loop
        self._waiting: dict[Connection, tuple[int, float]] = {}
        self._admitted: dict[Connection, tuple[int, float]] = {}  #: (size, admission time)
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
        """Release a connection's slot after its large message was consumed or it has closed."""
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
