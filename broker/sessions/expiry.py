"""Expires sessions whose client stays disconnected for the entire grace period.

Normally the node that hosts a session measures the grace period, starting when the connection is
lost. A session is *orphaned* if its node is down or has lost its state. The metadata shard's
leader, or the node itself, then measures the grace period from the time it detects this.

Grace periods are paused while the cluster cannot accept reconnections (see `grace_clock.py`), but
for at most `grace_pause_ms_max` in total. A dead client's session therefore always expires,
whatever other clients do.
"""

from __future__ import annotations

from typing import NamedTuple

from broker.cluster.cluster import Cluster
from broker.sessions.grace_clock import GraceClock
from broker.sessions.lost_clients_log import LostClients
from broker.sessions.sessions import LocalSessions
from broker.shard.shard import Shard
from broker.wire.commands import (
    SessionClose,
    SessionDown,
    encode,
    index_of,
)
from broker.wire.plans import TOPOLOGY


class _GraceStart(NamedTuple):
    """The start of a grace period."""

    since_ms: int
    paused_ms: int  #: `GraceClock.paused_ms` at that time


class SessionExpiry:
    """Asks the metadata shard to close sessions whose clients do not reconnect in time."""

    def __init__(
        self, cluster: Cluster, sessions: LocalSessions, lost: LostClients, clock: GraceClock
    ) -> None:
        self._cluster, self._sessions, self._lost, self._clock = cluster, sessions, lost, clock
        self._orphans: dict[int, _GraceStart] = {}  #: sessions that no node is hosting
        self._unlinked: dict[int, _GraceStart] = {}  #: local sessions without a connection
        self._paused_ms = 0  #: `GraceClock.paused_ms` at the last call to `run`

    def cancel_grace_period(self, session: int, *, is_new: bool) -> None:
        """Cancel the grace period of a session that has connected to any node."""
        self._orphans.pop(session, None)
        self._unlinked.pop(session, None)
        self._lost.on_reconnected(session)
        if not is_new:
            self._clock.record_resume()

    def reset_orphans(self) -> None:
        """Restart the grace periods of orphaned sessions, which may have reconnected unnoticed."""
        self._orphans.clear()

    def on_session_ended(self, session: int, reason: str) -> None:
        """Propagate the end of a session to the shards that this node leads."""
        self._orphans.pop(session, None)
        self._lost.on_session_ended(session)
        down = encode(SessionDown(session, self._cluster.shard_zero.applied, reason=reason))
        for shard in self._cluster.shards.values():
            if shard.in_service and session in shard.machine.sessions:
                shard.inbox.add_first(down)

    def remove_closed_sessions(self) -> None:
        """Remove closed sessions from this node's memory shard and from the shards that it leads.

        This is needed because a previous leader may have failed before committing a `SessionDown`.
        """
        for shard in self._cluster.shards.values():
            if shard.in_service:
                self.remove_closed_sessions_in(shard)
        memory, registry = self._cluster.memory, self._cluster.registry
        for session in list(memory.machine.sessions):
            if session > 0 and registry.get(session) is None:
                memory.submit(SessionDown(session))

    def remove_closed_sessions_in(self, shard: Shard) -> None:
        """Remove closed sessions from a shard that this node leads.

        A session that is missing from the registry is closed, unless it is newer than this node's
        replica of the metadata shard.
        """
        newest, registry = self._cluster.shard_zero.applied, self._cluster.registry
        for session in list(shard.machine.sessions):
            if session > 0 and index_of(session) <= newest and registry.get(session) is None:
                shard.inbox.add_first(encode(SessionDown(session, newest)))

    def run(self) -> None:
        """Close all sessions whose grace period has expired."""
        self._close_local()
        if self._cluster.serving():
            self._close_orphans()
        self._paused_ms = self._clock.paused_ms

    def _is_expired(self, away: _GraceStart, grace_ms: int) -> bool:
        cluster = self._cluster
        paused_ms = min(self._clock.paused_ms - away.paused_ms, cluster.config.grace_pause_ms_max)
        return cluster.now_ms - away.since_ms - paused_ms >= grace_ms

    def _close_local(self) -> None:
        now, submit = self._cluster.now_ms, self._cluster.submit
        before, self._unlinked = self._unlinked, {}
        for session, local in self._sessions.by_session.items():
            if local.closing:
                submit(TOPOLOGY, encode(SessionClose(session, 0, local.closing)))
            elif local.link is None:
                # If the connection was lost since the last call to `run`, extend the grace period
                # by all pauses since that call.
                away = before.get(session) or _GraceStart(local.lost_ms, self._paused_ms)
                self._unlinked[session] = away
                if self._is_expired(away, local.grace_ms):
                    self._lost.track_closing(session, str(local.info.get("worker", "")))
                    reason = f"its client was disconnected for {now - local.lost_ms} ms"
                    submit(TOPOLOGY, encode(SessionClose(session, local.epoch, reason)))

    def _close_orphans(self) -> None:
        registry, before = self._cluster.registry, self._orphans
        now = _GraceStart(self._cluster.now_ms, self._clock.paused_ms)
        self._orphans = {session: before.get(session, now) for session in self._find_orphans()}
        for session, away in self._orphans.items():
            record = registry.get(session)
            if record is not None and self._is_expired(away, record.grace_ms):
                self._lost.track_closing(session)
                reason = f"node {record.node} stopped, and the client did not connect again"
                close = SessionClose(record.id, record.epoch, reason)
                self._cluster.submit(TOPOLOGY, encode(close))

    def _find_orphans(self) -> list[int]:
        """Return the sessions that no node is hosting.

        Only the leader of the metadata shard includes the sessions of other nodes.
        """
        cluster, kept = self._cluster, self._sessions.by_session
        lost = [session for session in cluster.registry.at(cluster.node) if session not in kept]
        if cluster.shard_zero.in_service:
            for node in cluster.registry.nodes():
                if node != cluster.node and not self._can_expire_sessions(node):
                    lost += cluster.registry.at(node)
        return lost

    def _can_expire_sessions(self, node: str) -> bool:
        """Return whether a peer is able to expire its own sessions.

        A peer cannot do so while it is shutting down or has no contact with the metadata shard's
        leader.
        """
        peer = self._cluster.peers.get(node)
        return peer is not None and self._cluster.is_reachable(peer) and not peer.leaving
