"""Relays frames through a third node when the direct link to a peer is broken.

For example, if the link between n2 and n3 is down, n2 wraps each frame for n3 in a `Detour` record
and sends it to n1, which forwards it to n3.

Each node reports the peers from which it receives nothing directly (`Leads.unheard`), so a sender
can detect a link that is broken in only one direction. A relayed frame has a normal sequence number
and is treated as lost if a later frame overtakes it.

The sender periodically probes the broken link with an empty frame, so that the peer notices when
the link recovers.
"""

from broker.core.cluster.cluster import Cluster
from broker.core.cluster.peers import RemoteNode
from broker.wire.peers import Detour, PeerFrame

PROBE_MS = 500
UNREACHED_MS = 2000
"""How long a node may fail to reach the leader of shard 0 before it stops serving clients.

The delay gives peers time to report the state of their links after a restart.
"""


class Detours:
    """Chooses between the direct link and a relay for this node's outgoing frames."""

    def __init__(self, cluster: Cluster) -> None:
        self._cluster = cluster
        self._probed_ms = 0
        self._reached_ms = cluster.now_ms
        """The last time that the leader of shard 0 was reachable, or that there was no leader."""

    def tick(self) -> bool:
        """Choose a relay for each peer whose direct link is broken.

        Return whether the set of peers from which this node receives nothing directly has changed.
        If it has, the caller must announce the new set.
        """
        cluster = self._cluster
        peers = [peer for peer in cluster.peers.values() if not peer.unlisted]
        cluster.detours = {
            peer.node: third.node
            for peer in peers
            if not cluster.reaches(peer) and (third := self._third(peer, peers)) is not None
        }
        leader = cluster.peers.get(cluster.names.get(cluster.shard_zero.raft.leader, ""))
        if leader is None or cluster.reaches(leader) or leader.node in cluster.detours:
            self._reached_ms = cluster.now_ms
        cluster.unreached = cluster.now_ms - self._reached_ms >= UNREACHED_MS
        before = cluster.unheard
        cluster.unheard = [peer.node for peer in peers if not cluster.is_linked(peer)]
        return cluster.unheard != before

    def stop_relaying_through(self, node: str) -> None:
        """Use the direct links instead of the relay `node`, without waiting for the next tick."""
        cluster = self._cluster
        cluster.detours = {peer: by for peer, by in cluster.detours.items() if by != node}

    def _third(self, peer: RemoteNode, peers: list[RemoteNode]) -> RemoteNode | None:
        """Return a node that can relay frames to the peer, or None."""
        for third in peers:
            if third is peer or third.unheard is None or not self._cluster.reaches(third):
                continue
            if not self._cluster.is_connected(third):
                continue  # it has probably crashed, and the direct link may have recovered
            if self._cluster.is_reachable(peer) and peer.unheard is not None:
                hears = third.node not in peer.unheard
            else:
                # assume that a link fails in both directions
                hears = peer.node not in third.unheard
            if hears:
                return third
        return None

    def frames(self) -> list[tuple[str, bytes]]:
        """Hand frames to their relay nodes for each peer whose direct link is broken.

        Return the probe frames to send over the broken links.
        """
        cluster = self._cluster
        head, topology = cluster.head, cluster.shard_zero.applied
        is_due = cluster.now_ms - self._probed_ms >= PROBE_MS
        if is_due:
            self._probed_ms = cluster.now_ms
        probes = []
        for node, by in cluster.detours.items():
            peer, third = cluster.peers.get(node), cluster.peers.get(by)
            if peer is None or third is None:
                continue
            if frame := peer.frame(head, topology):
                third.records.append(Detour(node, frame))
            third.parts += [Detour(node, part) for part in peer.part_frames(head, topology)]
            if is_due:
                probes.append((node, peer.unsequenced_frame(head, topology)))
        return probes

    def relay_frame(self, frame: PeerFrame, record: Detour) -> None:
        """Relay a peer's frame to its target over a direct link, or drop it if there is none."""
        peer = self._cluster.peers.get(record.target)
        if peer is None or peer.unheard is None or record.target in self._cluster.detours:
            return
        if frame.number:
            peer.records.append(record)
        else:
            peer.parts.append(record)
