"""Heartbeats to clients: each client of this node receives a `Beat` every `beat_ms`.

A client that receives nothing for a while fails over to another node. With many clients, the
heartbeats are spread over several ticks, which keeps loop iterations short and avoids waking all
clients on a machine at the same time.
"""

from typing import Final

from msgspec.structs import replace

from broker import protocol as p
from broker.core.cluster.cluster import Cluster
from broker.core.sessions.affinity import Affinity
from broker.core.sessions.handshake import Handshakes
from broker.core.sessions.sessions import LocalSession, LocalSessions

BEATS_PER_TICK: Final = 100
"""Heartbeats sent per tick, unless more are needed to send them all within `beat_ms`."""


class Heartbeats:
    """Sends heartbeats to all sessions on this node."""

    def __init__(
        self,
        cluster: Cluster,
        sessions: LocalSessions,
        handshake: Handshakes,
        affinity: Affinity,
    ) -> None:
        self._cluster, self._sessions = cluster, sessions
        self._handshake, self._affinity = handshake, affinity
        #: stack of the sessions that still need a heartbeat in this round
        self._left: list[LocalSession] = []
        self._each_tick = BEATS_PER_TICK
        self._sent_ms = 0  #: when the last batch was sent

    def send(self) -> None:
        """Start a round of heartbeats.

        Each heartbeat reports whether this node is serving, a better node for the client if there
        is one, and the node addresses if they have changed.
        """
        self._send_next(len(self._left))
        config, beat = self._cluster.config, self._beat()
        self._handshake.send_beat_to_waiting(beat)
        # Keep clients with a pending login from failing over.
        self._handshake.send_to_pending_logins(p.encode_answer(beat))
        self._left = list(reversed(self._sessions.by_session.values()))
        self._each_tick = max(
            BEATS_PER_TICK, len(self._left) * config.tick_ms // config.beat_ms + 1
        )
        self._send_next(self._each_tick)

    def tick(self) -> None:
        """Send the next batch of the current heartbeat round.

        A late tick sends more. Otherwise a busy node, which has fewer ticks, would have to send
        most of the round at its end, in one long loop iteration.
        """
        cluster = self._cluster
        late = self._each_tick * (cluster.now_ms - self._sent_ms) // cluster.config.tick_ms
        self._send_next(max(late, self._each_tick * cluster.passed))

    def _beat(self) -> p.Beat:
        cluster = self._cluster
        serving = cluster.serving()
        why = "" if serving else cluster.why_not_serving()
        draining, enabled = (
            cluster.should_offload(cluster.node),
            cluster.shard_zero.machine.features,
        )
        return p.Beat(serving, why=why, draining=draining, enabled=enabled)

    def _send_next(self, count: int) -> None:
        self._sent_ms = self._cluster.now_ms
        if not self._left:
            return
        beat, addresses = self._beat(), self._handshake.addresses
        common, known = p.encode_answer(beat), addresses.current()
        for _ in range(min(count, len(self._left))):
            local = self._left.pop()
            if local.link is None or local.caller.session not in self._sessions.by_session:
                continue
            nearer = "" if local.link.is_own else self._affinity.find_better_node(local)
            news = addresses.take_update(local.link, known)
            if nearer or news:
                local.respond(replace(beat, nearer=nearer, nodes=tuple(news)))
            else:
                local.respond_encoded((common,))
