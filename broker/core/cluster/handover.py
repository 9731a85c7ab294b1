"""Transfers leadership away from a node that should stop leading, avoiding an election timeout.

A node gives up its shards in five situations:

- It is shutting down. Each shard goes to the most up-to-date voter that is reachable and is not
  also shutting down. The node stops once all shards are transferred or no node can take them.
- An operator has drained it. Shards go to undrained nodes that will keep their replica. If there is
  no such node, this node leads until another node has a replica or the operator undrains it.
- Its disk is slow (see `disk_speed.py`). It behaves as if drained until the disk recovers, but
  keeps a shard if every majority includes a disk that is nearly as slow and an election would take
  seconds.
- Its disk has stalled, or it is full (see `standing_aside.py`). All shards go to any node that
  can lead.
- It has had no contact with a leader of shard 0 for `link_lost_ms`. Such an *isolated* node cannot
  learn of new sessions and so cannot serve them. It resumes when it finds a leader again.
"""

from broker.core.cluster.cluster import Cluster
from broker.core.cluster.election_order import timeouts_for_votes
from broker.core.cluster.leadership import ShardLeadership
from broker.core.cluster.peers import RemoteNode
from broker.core.cluster.pressure import Stance
from broker.core.shard.shard import Shard
from broker.wire.placement import succession
from raftlog.node import RawNode
from raftlog.ready import Role

_ISOLATED = "lost contact with the leader of shard 0 and is transferring leadership of its shards"
_FOUND = "regained contact with the leader of shard 0"


class LeadershipHandover:
    """Transfers leadership when this node is stopping, drained or isolated, or its disk is slow."""

    def __init__(self, cluster: Cluster, leadership: ShardLeadership) -> None:
        self._cluster, self._leadership = cluster, leadership
        self._led_ms = cluster.now_ms  #: the last time that shard 0 had a known leader

    def tick(self) -> None:
        """Check for isolation and for a slow disk, and transfer leadership if necessary."""
        cluster = self._cluster
        if cluster.shard_zero.raft.leader:
            self._led_ms = cluster.now_ms
        isolated = self._is_isolated()
        if isolated is not cluster.isolated:
            cluster.isolated = isolated
            # a stalled or full disk has already been logged as the cause
            if not cluster.is_out:
                cluster.log(f"node {cluster.node} {_ISOLATED if isolated else _FOUND}")
            self._leadership.announce()
        self._check_disk()
        if self._must_step_down() or cluster.should_offload(cluster.node):
            self.transfer_shards()

    def _is_isolated(self) -> bool:
        """Return whether shard 0 has been leaderless for longer than slow disks can explain."""
        cluster = self._cluster
        times = (cluster.now_ms - self._led_ms) // cluster.config.link_lost_ms
        return times > 0 and times > timeouts_for_votes(cluster, cluster.shard_zero.raft)

    def _check_disk(self) -> None:
        cluster, disk = self._cluster, self._cluster.disk_speed
        others_us = [
            peer.write_us
            for peer in cluster.peers.values()
            if peer.write_us
            and cluster.can_lead(peer)
            and not cluster.placement.is_drained(peer.node)
        ]
        if disk.update_slow(cluster.now_ms, others_us):
            takes = f"has a write latency of {disk.write_us / 1000:.0f} ms"
            cluster.log(f"the disk of node {cluster.node} {takes}, {self._describe_reaction()}")
            self._leadership.announce()
        if disk.may_stall and disk.update_stalled(
            max(cluster.majority_write_us(shard.raft) for shard in cluster.shards.values())
        ):
            cluster.log(
                f"{cluster.why_not_serving()}; the node is not serving clients until the write "
                "completes"
            )
            self._leadership.announce()

    def _describe_reaction(self) -> str:
        """Return a log phrase that describes how the node reacts to its disk speed."""
        cluster = self._cluster
        if not cluster.disk_speed.is_slow:
            return "so the node can lead shards again"
        led = [shard.raft for shard in cluster.shards.values() if shard.raft.role is Role.LEADER]
        if all(map(self._should_transfer, led)):
            return "so the node is transferring leadership of its shards"
        return "but the node keeps leading the shards whose other replicas are also slow"

    def _must_step_down(self) -> bool:
        """Return whether this node must give up its shards, even to a drained or slow node."""
        cluster = self._cluster
        is_full = cluster.pressure.stance is not Stance.IN
        return cluster.leaving or cluster.isolated or cluster.disk_speed.is_stalled or is_full

    def begin(self) -> None:
        """Start a graceful shutdown. From now on, this node must not lead any shard."""
        self._cluster.leaving = True
        self._leadership.announce()
        self.transfer_shards()

    def transfer_shards(self) -> None:
        """Transfer the shards still led by this node. Call repeatedly, since transfers can fail."""
        for shard in self._cluster.shards.values():
            raft = shard.raft
            if raft.role is not Role.LEADER or not self._should_transfer(raft):
                continue
            if successors := self._successors(shard):
                raft.transfer_leader(successors[0].raft_id)

    def _should_transfer(self, raft: RawNode) -> bool:
        """Return whether to transfer leadership of a shard to another node.

        If the only reason is this node's slow disk, transfer only if the election will be quick or
        a majority of the voters has much faster disks.
        """
        cluster = self._cluster
        if self._must_step_down() or cluster.placement.is_drained(cluster.node):
            return True
        gains = cluster.disk_speed.write_us > 2 * cluster.majority_write_us(raft)
        return gains or not timeouts_for_votes(cluster, raft)

    def is_done(self) -> bool:
        """Return whether every shard has either been transferred or has no possible successor."""
        cluster = self._cluster
        return all(
            not self._successors(shard)
            for number, shard in cluster.shards.items()
            if shard.raft.role is Role.LEADER or cluster.leaders.node_of(number) == cluster.node
        )

    def _successors(self, shard: Shard) -> list[RemoteNode]:
        """Return the peers that can take over a shard, most up-to-date first."""
        cluster, raft = self._cluster, shard.raft
        status = raft.status()
        peers = {
            peer.node: peer
            for peer in cluster.peers.values()
            if peer.raft_id in status.membership.voters and cluster.can_lead(peer)
        }
        # Avoid nodes that are about to drop their replica, because they would hand it back.
        stay = cluster.placement.target(shard.number).voters
        spared = {
            name: peer
            for name, peer in peers.items()
            if peer.raft_id in stay and not cluster.should_offload(name)
        }
        if spared or not self._must_step_down():
            peers = spared
        progress = status.progress
        if status.transferee in [peer.raft_id for peer in peers.values()]:
            return [peer for peer in peers.values() if peer.raft_id == status.transferee]

        def missing(node: str) -> int:
            seen = progress.get(peers[node].raft_id)
            return raft.last_index - seen.match if seen is not None else raft.last_index

        # The sort is stable, so peers with equal logs keep the order of `succession`.
        return [peers[node] for node in sorted(succession(shard.number, list(peers)), key=missing)]
