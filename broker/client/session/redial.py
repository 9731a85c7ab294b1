"""Redials the address that last worked, while the client tries the others or backs off.

Behind a load balancer, a firewall may drop all packets to the nodes' own addresses. A round of
attempts then takes longer than the session's grace period. Trying the last address first would not
help, because it is usually still down at that point.
"""

from collections.abc import Callable
from typing import Final

from broker.client.session.link import CLOSED_EARLY, Link

PAUSE_MS: Final = 300
"""Maximum pause between attempts. Jitter shortens it by up to half."""
POLL_MS: Final = 20


class Redial:
    """At most one background connection attempt. Times are in ms."""

    def __init__(self, connect_ms: int, jitter: Callable[[], float]) -> None:
        self.link: Link | None = None
        self.due_ms: int | None = None  #: when to call `poll` next, or None while suspended
        self._connect_ms, self._jitter = connect_ms, jitter
        self._node = ""  #: the address to redial, if any
        self._dial_at = self._attempt_ends = 0

    def record_failure(self, link: Link, now: int) -> None:
        """Redial the address of a failed link, but only if no node is listening there.

        A node that is slow, has no majority or rejects the client would only get more load, and
        would keep the client from reaching the other nodes.
        """
        if link.up:
            is_absent = link.served and link.down
        elif link.is_reached:
            is_absent = link.fault == CLOSED_EARLY  # as does a proxy without a backend
        else:
            is_absent = link.down or not link.is_connected
        self.stop()
        if is_absent:
            self._node = link.node
            self.due_ms = self._dial_at = now + int(PAUSE_MS * (1 + self._jitter()) / 2)

    def poll(self, now: int, connect: Callable[[str], Link]) -> Link | None:
        """Start or continue an attempt. Once its link is up, hand it over to the caller."""
        if not self._node:
            return None
        if self.link is None:
            if now < self._dial_at:
                self.due_ms = self._dial_at
                return None
            self.link, self._attempt_ends = connect(self._node), now + self._connect_ms
        link, self.due_ms = self.link, now + POLL_MS
        link.poll_events()
        if link.up and not link.down:
            self.link = None
            self.stop()
            return link
        if link.is_delayed and not link.down:
            self._attempt_ends = now + self._connect_ms
        elif link.down or now >= self._attempt_ends:
            self.record_failure(link, now)
        return None

    def suspend(self) -> None:
        """Abandon the current attempt. The next `poll` starts another."""
        if self.link is not None:
            self.link.close()
        self.link = self.due_ms = None

    def stop(self) -> None:
        self.suspend()
        self._node = ""
