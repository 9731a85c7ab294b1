"""Which node leads a shard, and what a node does as a leader: announce itself, and hand over.

after a crash     `waits` gives the order in which the other nodes stand for election
in normal times   the first voter of `Cluster.target`; another leader gives the shard back when that
                  node is well (`ShardLeadership.balance`)
before a stop     `Leaving` gives all shards to other nodes

The election itself is in `raftlog.raft`.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable

from broker.cluster.cluster import Cluster
from broker.cluster.limits import LimitUpdates
from broker.shard.shard import Shard
from broker.wire.peers import Leads

BALANCE_AFTER_MS = 5000
"""How long a node leads a shard before the shard may go to its preferred leader."""


class ShardLeadership:
    """Begins, announces and gives back the leadership of shards."""

    def __init__(
        self,
        cluster: Cluster,
        limits: LimitUpdates,
        lead: Iterable[Callable[[Shard], None]],
    ) -> None:
        """lead: called for sessions and services when this node begins to lead a shard."""
        self._lead = tuple(lead)
        self._cluster, self._limits = cluster, limits
        self._in_service_since: dict[int, int] = {}

    def enter_service(self, shard: Shard) -> None:
        """Begin to serve a shard, because this node has applied its own no-op there."""
        cluster, number, term = self._cluster, shard.number, shard.raft.term
        shard.serving_term = term
        shard.raft.align_heartbeats(cluster.ticks % cluster.config.heartbeat_ticks)
        cluster.counters.elections += 1
        cluster.counters.handovers += shard.raft.handed_over
        self._in_service_since[number] = cluster.now_ms
        cluster.log(f"node {cluster.node} leads shard {number} in term {term}")
        cluster.leaders.lead(number, term, cluster.node)
        self._tell([(number, term)])
        self._limits.bring_in_line(shard)
        for lead in self._lead:
            lead(shard)

    def announce(self, busy_ms: int = 0) -> None:
        """Tell the peers which shards this node leads. busy_ms: see `Leads`."""
        shards = self._cluster.shards.items()
        led = [(number, shard.raft.term) for number, shard in shards if shard.in_service]
        self._tell(led, busy_ms)

    def excuse_busy_peers(self) -> None:
        """Do not count nodes as lost that have said that they work on something large."""
        cluster = self._cluster
        for peer in cluster.peers.values():
            if cluster.now_ms < peer.busy_until_ms:
                for shard in cluster.shards.values():
                    shard.raft.report_alive(peer.raft_id)

    def balance(self) -> None:
        """Give one shard back to its preferred leader, if that node is well."""
        cluster = self._cluster
        for number, shard in cluster.shards.items():
            if not shard.in_service:
                continue
            preferred = cluster.target(number).voters[0]
            peer = cluster.peers.get(cluster.names.get(preferred, ""))
            since = self._in_service_since.get(number, cluster.now_ms)
            settled = cluster.now_ms - since > BALANCE_AFTER_MS
            if peer is None or not settled or not cluster.can_lead(peer) or peer.is_slow:
                continue
            if shard.is_level(peer.raft_id):
                self._in_service_since[number] = cluster.now_ms
                shard.raft.transfer_leader(peer.raft_id)
                return

    def _tell(self, shards: list[tuple[int, int]], busy_ms: int = 0) -> None:
        cluster = self._cluster
        leaving = cluster.leaving or cluster.isolated
        disk = cluster.disk_speed
        leads = Leads(
            *(shards, leaving, cluster.clock_ms, True, cluster.unheard, busy_ms),
            is_stalled=disk.is_stalled,
            write_us=disk.write_us,
            is_slow=disk.is_slow,
            crowded=cluster.crowded,
            pressure=cluster.pressure.report,
        )
        for peer in cluster.peers.values():
            peer.records.append(leads)
