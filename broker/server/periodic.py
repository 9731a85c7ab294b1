"""A node's periodic work: heartbeats, request retries and regular checks."""

from broker.core.cluster.clock import TickProposer
from broker.core.cluster.cluster import Cluster
from broker.core.cluster.leadership import ShardLeadership
from broker.core.cluster.limits import LimitPropagator
from broker.core.cluster.link_log import PeerLog
from broker.core.cluster.members.promotion import AutoPromotion
from broker.core.cluster.members.stand_ins import StandIns
from broker.core.sessions.clients import Clients
from broker.server.peer_frames import PeerDispatcher
from broker.wire.plans import TOPOLOGY

ANNOUNCE_MS = 400
"""Interval at which a node announces the shards it leads. This doubles as its heartbeat."""

RETRY_MS = 300
MOVE_MS = 200
UPKEEP_MS = 1000


class PeriodicWork:
    """Runs each component's periodic work when it is due."""

    def __init__(
        self,
        cluster: Cluster,
        clients: Clients,
        peers: PeerDispatcher,
        leadership: ShardLeadership,
        limiter: LimitPropagator,
    ) -> None:
        self._cluster, self._clients, self._peers = cluster, clients, peers
        self._leadership, self._limiter = leadership, limiter
        self._silence, self.timekeeper = PeerLog(cluster), TickProposer(cluster)
        self._stand_ins, self._promotion = StandIns(cluster), AutoPromotion(cluster)
        self._due: dict[str, int] = {}
        self._metadata_term = 0

    def tick(self) -> None:
        """Run the work that is due."""
        self._peers.auditor.propose()
        self.timekeeper.tick()
        self._clients.tick()
        if (term := self._cluster.leaders.term_of(TOPOLOGY)) != self._metadata_term:
            # The clients of a failed node are waiting for the new leader to resume their sessions.
            self._metadata_term, self._due["retry"] = term, 0
        if self._is_due("retry", RETRY_MS):
            self._clients.retry_requests()
        if self._is_due("move", MOVE_MS):
            self._stand_ins.run()
            self._promotion.run()
            self._peers.mover.run()
            self._peers.counts.save()
            self._peers.planned_rebuild.update()
        if self._is_due("leads", ANNOUNCE_MS):
            self._leadership.announce()
        if self._is_due("beat", self._cluster.config.beat_ms):
            self._clients.heartbeats.send()
        if self._is_due("upkeep", UPKEEP_MS):
            self._silence.log_changes()
            self._limiter.run()
            self._clients.run_maintenance()
            self._leadership.balance()

    def _is_due(self, what: str, every_ms: int) -> bool:
        now_ms = self._cluster.now_ms
        if now_ms < self._due.get(what, 0):
            return False
        self._due[what] = now_ms + every_ms
        return True
