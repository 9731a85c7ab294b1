"""Manages shard leadership: starts serving, notifies peers and restores preferred leaders.

- In normal operation, the first voter in `Placement.target` leads. Any other leader hands the shard
  back once that node is healthy (`ShardLeadership.balance`).
- After a leader crashes, `campaign_delays` determines the order in which the other nodes start
  elections.
- Before a node shuts down, `LeadershipHandover` transfers all its shards to other nodes.

Elections themselves are implemented in `raftlog.raft`.
"""

from collections.abc import Callable, Iterable

from broker.core.cluster.cluster import Cluster
from broker.core.cluster.limits import LimitPropagator
from broker.core.cluster.pressure import Stance
from broker.core.shard.shard import Shard
from broker.wire.peers import Leads

BALANCE_AFTER_MS = 5000
"""Minimum time that a node leads a shard before returning it to the preferred leader."""


class ShardLeadership:
    """Starts serving the shards in which this node is elected, and rebalances leadership."""

    def __init__(
        self,
        cluster: Cluster,
        limits: LimitPropagator,
        lead: Iterable[Callable[[Shard], None]],
    ) -> None:
        """The callbacks in `lead` are called whenever this node starts to serve a shard."""
        self._lead = tuple(lead)
        self._cluster, self._limits = cluster, limits
        self._in_service_since: dict[int, int] = {}

    def enter_service(self, shard: Shard) -> None:
        """Start serving a shard once this leader has applied its own no-op entry."""
        cluster, number, term = self._cluster, shard.number, shard.raft.term
        shard.serving_term = term
        shard.rate_clock.take_over(cluster.steady_ms)
        shard.raft.align_heartbeats(cluster.ticks % cluster.config.heartbeat_ticks)
        cluster.counters.elections += 1
        cluster.counters.handovers += shard.raft.handed_over
        self._in_service_since[number] = cluster.now_ms
        cluster.log(f"node {cluster.node} is now the leader of shard {number} in term {term}")
        cluster.leaders.record_leader(number, term, cluster.node)
        self._send_leads([(number, term)])
        self._limits.sync_shard(shard)
        for lead in self._lead:
            lead(shard)

    def announce(self, busy_ms: int = 0) -> None:
        """Announce to all peers which shards this node leads.

        `busy_ms` is how long this node may be unresponsive during an upcoming long-running step.
        """
        shards = self._cluster.shards.items()
        led = [(number, shard.raft.term) for number, shard in shards if shard.in_service]
        self._send_leads(led, busy_ms)

    def excuse_busy_peers(self) -> None:
        """Report peers to Raft as alive for as long as they said they would be busy."""
        cluster = self._cluster
        for peer in cluster.peers.values():
            if cluster.now_ms < peer.busy_until_ms:
                for shard in cluster.shards.values():
                    shard.raft.report_alive(peer.raft_id)

    def balance(self) -> None:
        """Hand at most one shard back to its preferred leader, if that node is healthy."""
        cluster = self._cluster
        for number, shard in cluster.shards.items():
            if not shard.in_service:
                continue
            preferred = cluster.placement.target(number).voters[0]
            peer = cluster.peers.get(cluster.names.get(preferred, ""))
            since = self._in_service_since.get(number, cluster.now_ms)
            settled = cluster.now_ms - since > BALANCE_AFTER_MS
            if peer is None or not settled or not cluster.can_lead(peer) or peer.is_slow:
                continue
            if shard.is_caught_up(peer.raft_id):
                self._in_service_since[number] = cluster.now_ms
                shard.raft.transfer_leader(peer.raft_id)
                return

    def _send_leads(self, shards: list[tuple[int, int]], busy_ms: int = 0) -> None:
        cluster = self._cluster
        leaving = cluster.leaving or cluster.isolated
        disk = cluster.disk_speed
        for number, _ in shards:
            cluster.claimed_ms[number] = cluster.now_ms
        leads = Leads(
            *(shards, leaving, cluster.clock_ms, True, cluster.unheard, busy_ms),
            is_stalled=cluster.is_out,
            write_us=disk.write_us,
            is_slow=disk.is_slow or cluster.pressure.stance is not Stance.IN,
            crowded=cluster.crowded,
            plans_rebuild=cluster.data.plans_rebuild,
            pressure=cluster.pressure.report,
        )
        for peer in cluster.peers.values():
            peer.records.append(leads)
