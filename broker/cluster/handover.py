"""Hands over the shards of a node that must not lead any more, so that no election is needed.

serving --- told to stop ---> leaving: each shard that the node leads goes to the voter with most
                              of its log, among those that are heard and do not leave themselves
        --- others lead all shards, or no other node could ---> gone

serving --- drained by an operator ---> hands over too, to nodes that are not drained and keep
                              their copy. Without one it leads until another node has a copy
        --- undrained ---> serving

serving --- its disk is slow, see `disk_speed.py` ---> the same, until the disk has recovered

serving --- no leader of shard 0 is heard for `link_lost_ms` ---> adrift: it hands over too. The
                              node hears of no new session, so it could not serve their clients
        --- a leader is heard again ---> serving
"""

from __future__ import annotations

from broker.cluster.cluster import Cluster
from broker.cluster.leadership import ShardLeadership
from broker.cluster.peers import RemoteNode
from broker.shard.shard import Shard
from broker.wire.placement import succession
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
        isolated = cluster.now_ms - self._led_ms >= cluster.config.link_lost_ms
        if isolated is not cluster.isolated:
            cluster.isolated = isolated
            cluster.log(f"node {cluster.node} {_ISOLATED if isolated else _FOUND}")
            self._leadership.announce()
        self._judge_disk()
        if cluster.leaving or isolated or cluster.is_spared(cluster.node):
            self.go_on()

    def _judge_disk(self) -> None:
        cluster, disk = self._cluster, self._cluster.disk_speed
        others_us = [
            peer.write_us
            for peer in cluster.peers.values()
            if peer.write_us and cluster.can_lead(peer) and not cluster.is_drained(peer.node)
        ]
        if disk.judge(cluster.now_ms, others_us):
            then = "other nodes take over its shards" if disk.is_slow else "it leads shards again"
            takes = f"takes {disk.write_us / 1000:.0f} ms for a write"
            cluster.log(f"the disk of node {cluster.node} {takes}, so {then}")
            self._leadership.announce()
        if disk.writing_ms and disk.judge_stall(cluster.majority_write_us()):
            cluster.log(f"{cluster.why_not_serving()}, so the node waits and serves nobody")

    def begin(self) -> None:
        """Begin to leave: from now on this node must not lead any shard."""
        self._cluster.leaving = True
        self._leadership.announce()
        self.go_on()

    def go_on(self) -> None:
        """Hand over the shards still led here. A transfer may fail, so call this again."""
        for shard in self._cluster.shards.values():
            if shard.raft.role is Role.LEADER and (successors := self._successors(shard)):
                shard.raft.transfer_leader(successors[0].raft_id)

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
        if spared or not (cluster.leaving or cluster.isolated):
            peers = spared
        progress = status.progress
        if status.transferee in [peer.raft_id for peer in peers.values()]:
            return [peer for peer in peers.values() if peer.raft_id == status.transferee]

        def missing(node: str) -> int:
            seen = progress.get(peers[node].raft_id)
            return raft.last_index - seen.match if seen is not None else raft.last_index

        # Sorting is stable: peers with equal logs stay in the order of `succession`.
        return [peers[node] for node in sorted(succession(shard.number, list(peers)), key=missing)]
