"""Closes sessions whose client has been disconnected for the session's whole grace period.

local session     this node serves it, and knows when the link was lost
orphaned session  its node is gone, or has forgotten it: the leader of shard 0, or the node
                  itself, counts from the moment when it noticed

A grace pauses while the cluster cannot let clients in (`grace_clock.py`), but for no longer than
`grace_pause_ms_max` in all. So the session of a dead client ends whatever other clients do.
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


class _Away(NamedTuple):
    """The beginning of a grace."""

    since_ms: int
    paused_ms: int  #: of the `GraceClock` then


class Expiry:
    """Asks shard 0 to close sessions to which no client comes back."""

    def __init__(
        self, cluster: Cluster, sessions: LocalSessions, lost: LostClients, clock: GraceClock
    ) -> None:
        self._cluster, self._sessions, self._lost, self._clock = cluster, sessions, lost, clock
        self._orphans: dict[int, _Away] = {}  #: sessions that no node keeps
        self._unlinked: dict[int, _Away] = {}  #: sessions of this node that have no link
        self._paused_ms = 0  #: of the clock at the last run

    def forget(self, session: int, *, is_new: bool) -> None:
        """Stop counting for a session that has a new link, at any node."""
        self._orphans.pop(session, None)
        self._unlinked.pop(session, None)
        self._lost.came_back(session)
        if not is_new:
            self._clock.came_back()

    def forget_all(self) -> None:
        """Count again from now: this node does not know what the sessions did meanwhile."""
        self._orphans.clear()

    def ended(self, session: int, reason: str) -> None:
        """Tell the shards that this node leads that a session has ended."""
        self._orphans.pop(session, None)
        self._lost.ended(session)
        down = encode(SessionDown(session, self._cluster.shard_zero.applied, reason=reason))
        for shard in self._cluster.shards.values():
            if shard.in_service and session in shard.machine.sessions:
                shard.inbox.add_first(down)

    def end_all(self) -> None:
        """End the sessions that shard 0 has closed, in all shards that this node leads or keeps.

        A leader may have failed before its entry about the end of a session was committed.
        """
        for shard in self._cluster.shards.values():
            if shard.in_service:
                self.end_in(shard)
        memory, registry = self._cluster.memory, self._cluster.registry
        for session in list(memory.machine.sessions):
            if session > 0 and registry.get(session) is None:
                memory.submit(SessionDown(session))

    def end_in(self, shard: Shard) -> None:
        """End sessions in one shard that this node leads.

        A session that shard 0 does not know has ended, unless it is newer than this node's copy of
        shard 0.
        """
        newest, registry = self._cluster.shard_zero.applied, self._cluster.registry
        for session in list(shard.machine.sessions):
            if session > 0 and index_of(session) <= newest and registry.get(session) is None:
                shard.inbox.add_first(encode(SessionDown(session, newest)))

    def run(self) -> None:
        """Close all sessions whose grace period is over."""
        self._close_local()
        if self._cluster.serving():
            self._close_orphans()
        self._paused_ms = self._clock.paused_ms

    def _is_over(self, away: _Away, grace_ms: int) -> bool:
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
                # If the link was lost since the last run, all pauses since that run count.
                away = before.get(session) or _Away(local.lost_ms, self._paused_ms)
                self._unlinked[session] = away
                if self._is_over(away, local.grace_ms):
                    self._lost.expect(session, str(local.info.get("worker", "")))
                    reason = f"its client was disconnected for {now - local.lost_ms} ms"
                    submit(TOPOLOGY, encode(SessionClose(session, local.epoch, reason)))

    def _close_orphans(self) -> None:
        registry, before = self._cluster.registry, self._orphans
        now = _Away(self._cluster.now_ms, self._clock.paused_ms)
        self._orphans = {session: before.get(session, now) for session in self._not_kept()}
        for session, away in self._orphans.items():
            record = registry.get(session)
            if record is not None and self._is_over(away, record.grace_ms):
                self._lost.expect(session)
                reason = f"node {record.node} stopped, and the client did not connect again"
                close = SessionClose(record.id, record.epoch, reason)
                self._cluster.submit(TOPOLOGY, encode(close))

    def _not_kept(self) -> list[int]:
        """Return the sessions that no node keeps.

        Only the leader of shard 0 judges the sessions of other nodes.
        """
        cluster, kept = self._cluster, self._sessions.by_session
        lost = [session for session in cluster.registry.at(cluster.node) if session not in kept]
        if cluster.shard_zero.in_service:
            for node in cluster.registry.nodes():
                if node != cluster.node and not self._keeps_sessions(node):
                    lost += cluster.registry.at(node)
        return lost

    def _keeps_sessions(self, node: str) -> bool:
        """Return whether another node can close the sessions that it keeps.

        It cannot while it is leaving, or hears no leader of shard 0.
        """
        peer = self._cluster.peers.get(node)
        return peer is not None and self._cluster.is_heard(peer) and not peer.leaving
