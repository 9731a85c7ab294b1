"""Sends a heartbeat to each client of this node: a `Beat`, every `beat_ms`.

A client that hears nothing for some time goes to another node. If there are many clients, each
tick sends a part of the beats. So no turn of the node is long, and the clients of one machine do
not all wake at once.
"""

from __future__ import annotations

from typing import Final

from broker import protocol as p
from broker.cluster.cluster import Cluster
from broker.sessions.affinity import Affinity
from broker.sessions.handshake import Handshakes
from broker.sessions.sessions import LocalSession, LocalSessions

BEATS_AT_ONCE: Final = 100
"""A tick sends so many beats, or as many more as it takes to send all within `beat_ms`."""


class Heartbeats:
    """The heartbeats of all sessions on this node."""

    def __init__(
        self,
        cluster: Cluster,
        sessions: LocalSessions,
        handshake: Handshakes,
        affinity: Affinity,
    ) -> None:
        self._cluster, self._sessions = cluster, sessions
        self._handshake, self._affinity = handshake, affinity
        self._left: list[LocalSession] = []  #: have not had the present beat; the last is next
        self._each_tick = BEATS_AT_ONCE

    def send(self) -> None:
        """Begin to tell all clients whether this node serves them, which node would do so better,
        and where all nodes are if that has changed."""
        self._send_next(len(self._left))
        config, beat = self._cluster.config, self._beat()
        self._handshake.tell_waiting(beat)
        self._handshake.tell_undecided(p.encode_answer(beat))  # or they try the next node
        self._left = list(reversed(self._sessions.by_session.values()))
        self._each_tick = max(BEATS_AT_ONCE, len(self._left) * config.tick_ms // config.beat_ms + 1)
        self._send_next(self._each_tick)

    def tick(self) -> None:
        """Go on with the present beat."""
        self._send_next(self._each_tick * self._cluster.passed)

    def _beat(self) -> p.Beat:
        serving = self._cluster.serving()
        return p.Beat(serving, why="" if serving else self._cluster.why_not_serving())

    def _send_next(self, count: int) -> None:
        if not self._left:
            return
        beat, addresses = self._beat(), self._handshake.addresses
        common, known = p.encode_answer(beat), addresses.known()
        for _ in range(min(count, len(self._left))):
            local = self._left.pop()
            if local.link is None or local.caller.session not in self._sessions.by_session:
                continue
            nearer = "" if local.link.is_own else self._affinity.better(local)
            news = addresses.news(local.link, known)
            if nearer or news:
                local.say(p.Beat(beat.serving, nearer, beat.why, tuple(news)))
            else:
                local.pass_on((common,))
