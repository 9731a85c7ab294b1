"""Hands over the shards of a node that must not lead any more, so that no election is needed.

serving --- told to stop ---> leaving: each shard that the node leads goes to the voter with most
                              of its log, among those that are heard and do not leave themselves
        --- others lead all shards, or no other node could ---> gone

serving --- drained by an operator ---> hands over too, to nodes that are not drained and keep
                              their copy. Without one it leads until another node has a copy
        --- undrained ---> serving

serving --- its disk is slow, see `disk_speed.py` ---> the same, until the disk has recovered.
                              A shard stays if each majority has a disk that is nearly as slow, and
                              an election would take seconds
        --- its disk has stalled ---> hands over all shards, to any node that can lead

serving --- no leader of shard 0 is heard for `link_lost_ms` ---> adrift: it hands over too. The
                              node hears of no new session, so it could not serve their clients
        --- a leader is heard again ---> serving
"""

from __future__ import annotations

from broker.cluster.cluster import Cluster
from broker.cluster.election_order import timeouts_for_votes
from broker.cluster.leadership import ShardLeadership
from broker.cluster.peers import RemoteNode
from broker.shard.shard import Shard
from broker.wire.placement import succession
from raftlog.node import RawNode
from raftlog.ready import Role

_ISOLATED = "has lost the leader of shard 0, so other nodes take over the shards that it leads"
_FOUND = "has found a leader of shard 0 again"


class Leaving:
    """Hands over leadership if this node stops, is spared, or hears no leader of shard 0."""

    def __init__(self, cluster: Cluster, leadership: ShardLeadership) -> None:
        self._cluster, self._leadership = cluster, leadership
        self._led_ms = cluster.now_ms  #: when a leader of shard 0 was last known

    def tick(self) -> None:
        """Check whether this node is adrift. If it is adrift, spared or leaving, hand over."""
        cluster = self._cluster
        if cluster.shard_zero.raft.leader:
            self._led_ms = cluster.now_ms
        isolated = self._is_isolated()
        if isolated is not cluster.isolated:
            cluster.isolated = isolated
            if not cluster.disk_speed.is_stalled:  # the log has named that cause
                cluster.log(f"node {cluster.node} {_ISOLATED if isolated else _FOUND}")
            self._leadership.announce()
        self._judge_disk()
        if self._must_go() or cluster.is_spared(cluster.node):
            self.go_on()

    def _is_isolated(self) -> bool:
        """Return whether shard 0 has had no leader for longer than its disks need to elect one."""
        cluster = self._cluster
        times = (cluster.now_ms - self._led_ms) // cluster.config.link_lost_ms
        return times > 0 and times > timeouts_for_votes(cluster, cluster.shard_zero.raft)

    def _judge_disk(self) -> None:
        cluster, disk = self._cluster, self._cluster.disk_speed
        others_us = [
            peer.write_us
            for peer in cluster.peers.values()
            if peer.write_us and cluster.can_lead(peer) and not cluster.is_drained(peer.node)
        ]
        if disk.judge(cluster.now_ms, others_us):
            takes = f"takes {disk.write_us / 1000:.0f} ms for a write"
            cluster.log(f"the disk of node {cluster.node} {takes}, {self._what_follows()}")
            self._leadership.announce()
        if disk.may_stall and disk.judge_stall(
            max(cluster.majority_write_us(shard.raft) for shard in cluster.shards.values())
        ):
            cluster.log(f"{cluster.why_not_serving()}, so the node waits and serves nobody")
            self._leadership.announce()

    def _what_follows(self) -> str:
        """Return what this node does about the speed of its disk, for the log."""
        cluster = self._cluster
        if not cluster.disk_speed.is_slow:
            return "so it leads shards again"
        led = [shard.raft for shard in cluster.shards.values() if shard.raft.role is Role.LEADER]
        if all(map(self._hands_over, led)):
            return "so other nodes take over its shards"
        return "but it keeps the shards whose other disks are slow too"

    def _must_go(self) -> bool:
        """Return whether any other leader is better than this node."""
        cluster = self._cluster
        return cluster.leaving or cluster.isolated or cluster.disk_speed.is_stalled

    def begin(self) -> None:
        """Begin to leave: from now on this node must not lead any shard."""
        self._cluster.leaving = True
        self._leadership.announce()
        self.go_on()

    def go_on(self) -> None:
        """Hand over the shards still led here. A transfer may fail, so call this again."""
        for shard in self._cluster.shards.values():
            raft = shard.raft
            if raft.role is not Role.LEADER or not self._hands_over(raft):
                continue
            if successors := self._successors(shard):
                raft.transfer_leader(successors[0].raft_id)

    def _hands_over(self, raft: RawNode) -> bool:
        """Return whether to give a shard away. For a slow disk alone the election must be quick, or
        the next leader much quicker."""
        cluster = self._cluster
        if self._must_go() or cluster.is_drained(cluster.node):
            return True
        gains = cluster.disk_speed.write_us > 2 * cluster.majority_write_us(raft)
        return gains or not timeouts_for_votes(cluster, raft)

    def is_done(self) -> bool:
        """Return whether others serve all shards, or no other node can lead the rest."""
        cluster = self._cluster
        return all(
            not self._successors(shard)
            for number, shard in cluster.shards.items()
            if shard.raft.role is Role.LEADER or cluster.leaders.node_of(number) == cluster.node
        )

    def _successors(self, shard: Shard) -> list[RemoteNode]:
        """Return the peers that may lead a shard in this node's place, most complete log first."""
        cluster, raft = self._cluster, shard.raft
        status = raft.status()
        peers = {
            peer.node: peer
            for peer in cluster.peers.values()
            if peer.raft_id in status.membership.voters and cluster.can_lead(peer)
        }
        # A node that is to give up its copy would only hand the shard back.
        stay = cluster.target(shard.number).voters
        spared = {
            name: peer
            for name, peer in peers.items()
            if peer.raft_id in stay and not cluster.is_spared(name)
        }
        if spared or not self._must_go():
            peers = spared
        progress = status.progress
        if status.transferee in [peer.raft_id for peer in peers.values()]:
            return [peer for peer in peers.values() if peer.raft_id == status.transferee]

        def missing(node: str) -> int:
            seen = progress.get(peers[node].raft_id)
            return raft.last_index - seen.match if seen is not None else raft.last_index

        # Sorting is stable: peers with equal logs stay in the order of `succession`.
        return [peers[node] for node in sorted(succession(shard.number, list(peers)), key=missing)]
