"""Serves snapshot parts from a shard's leader to the replicas that pull them.

The sender reports to Raft whether a transfer is making progress. If the replica stops pulling, Raft
probes it again to find out what it needs.
"""

from dataclasses import dataclass

from broker.core.cluster.cluster import Cluster
from broker.core.cluster.peers import RemoteNode
from broker.core.cluster.snapshots.live_bodies import LiveBodyReader
from broker.core.shard.shard import Shard
from broker.wire.base import convert_struct
from broker.wire.commands import last_id
from broker.wire.peers import Bodies, PullBodies, PullState, State
from raftlog.messages import Membership, SnapshotRequest
from raftlog.ready import Role

PULL_SILENCE_MS = 5000
"""How long a replica may go without requesting a part before its transfer counts as failed."""


@dataclass(slots=True)
class Offer:
    """A snapshot that has been offered to a member or is being transferred."""

    node: str
    index: int  #: index of the offered checkpoint
    pulled_ms: int  #: time of the last pull, or of the offer
    begun: bool = False  #: the member has pulled a part since its last interruption


class SnapshotSender:
    """Manages this node's outgoing snapshots, keyed by group and member."""

    def __init__(self, cluster: Cluster) -> None:
        self._cluster = cluster
        self._offers: dict[tuple[int, int], Offer] = {}
        self._logged: set[tuple[int, int]] = set()  #: offers that have been logged
        self._bodies = LiveBodyReader(cluster.config.snapshot_part_bytes)

    def record_offer(self, shard: Shard, request: SnapshotRequest) -> None:
        """Record that Raft has offered a snapshot to a member."""
        cluster, key = self._cluster, (shard.number, request.target)
        node, index = cluster.names.get(request.target, ""), request.snapshot.index
        self._offers[key] = Offer(node, index, cluster.now_ms)
        if index and key not in self._logged:
            self._logged.add(key)
            cluster.log(
                f"node {cluster.node} offered node {node} a snapshot of shard {shard.number} at "
                f"index {index}"
            )

    def fail_offers_to(self, node: str) -> None:
        """Fail all offers to a node whose link was reset, so that Raft probes it again."""
        for key, offer in list(self._offers.items()):
            if offer.node == node:
                self._fail(*key)

    def tick(self) -> None:
        """Forget completed transfers, and fail those whose replica has stopped requesting parts.

        A replica may postpone one shard's snapshot while it receives others. Raft then offers the
        snapshot again.
        """
        for (number, member), offer in list(self._offers.items()):
            shard = self._cluster.shards.get(number)
            if shard is None or not shard.raft.is_sending_snapshot(member):
                if shard is not None and self._has_arrived(shard, member, offer):
                    self._cluster.counters.snapshots_sent += 1
                self._forget(number, member)
                self._logged.discard((number, member))
            elif self._cluster.now_ms - offer.pulled_ms > PULL_SILENCE_MS:
                self._fail(number, member)

    @staticmethod
    def _has_arrived(shard: Shard, member: int, offer: Offer) -> bool:
        progress = shard.raft.status().progress.get(member)
        return offer.index > 0 and progress is not None and progress.match >= offer.index

    def _fail(self, number: int, member: int) -> None:
        shard = self._cluster.shards.get(number)
        if shard is not None and shard.raft.is_sending_snapshot(member):
            shard.raft.report_snapshot(member, ok=False)
            if self._offers[number, member].begun:
                self._cluster.counters.snapshots_failed += 1
                # One interruption, such as a restart, ends the transfers of all shards.
                for (_, target), offer in self._offers.items():
                    offer.begun &= target != member
        self._forget(number, member)

    def _forget(self, number: int, member: int) -> None:
        del self._offers[number, member]
        if not any(number == group for group, _ in self._offers):
            self._bodies.forget(number)

    # --- serving pulls --------------------------------------------------------------------

    def pull_bodies(self, peer: RemoteNode, pull: PullBodies) -> None:
        """Send the next part of the live bodies."""
        shard = self._record_pull(peer, pull)
        if shard is None or pull.index > shard.applied:
            return
        to, bodies = self._bodies.part(shard, pull.after, last_id(pull.index))
        self._cluster.counters.snapshot_bytes_sent += sum([len(body) for _, body in bodies])
        peer.parts.append(Bodies(pull.group, pull.incarnation, pull.index, pull.after, to, bodies))

    def pull_state(self, peer: RemoteNode, pull: PullState) -> None:
        """Send the requested chunk of a checkpoint.

        If the shard has a different checkpoint by now, send only that checkpoint's metadata.
        """
        shard = self._record_pull(peer, pull)
        if shard is None:
            return
        mark, data = shard.storage.checkpoint, b""
        if mark is None:
            empty = State(pull.group, pull.incarnation, 0, 0, Membership(), 0, pull.number, b"")
            peer.parts.append(empty)
            return
        if mark.index == pull.index and 0 <= pull.number < mark.chunks:
            data = shard.storage.chunk(pull.number)
            self._cluster.counters.snapshot_bytes_sent += len(data)
        peer.parts.append(convert_struct(State, mark, pull, data=data))

    def _record_pull(self, peer: RemoteNode, pull: PullBodies | PullState) -> Shard | None:
        """Record a request for a part. Return the shard, or None if this node cannot serve it.

        The leader doesn't have to be in service yet. If the remaining replica is down, the leader
        cannot commit its first entry until the requesting replica has caught up.
        """
        shard = self._cluster.shards.get(pull.group)
        if shard is None or shard.raft.role is not Role.LEADER:
            return None
        if pull.incarnation != shard.storage.incarnation:
            self._cluster.counters.other_incarnation += 1
            return None
        now_ms = self._cluster.now_ms
        offer = self._offers.get((shard.number, peer.raft_id))
        if offer is not None and shard.raft.snapshot_progress(peer.raft_id):
            offer.pulled_ms, offer.begun = now_ms, True
        shard.pulled_ms = now_ms
        return shard
