"""Maintains this node's peers and filters their frames, based on the node list in shard 0.

    frame                    action
    from another cluster     dropped
    for another disk         dropped; see `OwnMembership`
    for another node         dropped: the sender's list has an outdated address
    from a listed node       accepted; with the wrong disk ID, dropped and the sender dismissed
    from a former disk       dropped, and the sender told to rebuild
    from a later incarnation accepted if it is addressed to this disk: this list is outdated
    from a removed node      dropped, and the sender dismissed
    from an old disk copy    see `broker.core.cluster.write_counts`
    from a cloned disk       dropped and reported; see `broker.core.cluster.members.clones`
    from a forked node       dropped and reported; see `broker.core.cluster.fork_check`
    from an older version    see `broker.core.cluster.versions`
    from an unlisted node    accepted, since this list may be outdated, but its votes don't count

A node's acknowledgements and votes count only if it has the disk ID recorded in shard 0. A founding
node may vote before it is registered, because otherwise no first leader could be elected; until
then, the disk ID in its first frame is used. A node that loses its disk and returns empty under its
old name is therefore distrusted by every node that has applied its registration, or that has seen
it since starting.

Empty founders that cannot reach the others may create a second cluster with the same ID. Neither
side has the other's disk IDs, so their frames are dropped, and reported as a fork.
"""

from broker.config import raft_id, split_address
from broker.core.cluster.cluster import Cluster
from broker.core.cluster.members.addresses import PeerAddresses
from broker.core.cluster.members.clones import CloneCheck
from broker.core.cluster.members.data_state import DataState, DataVerdict
from broker.core.cluster.members.identity import decode_identity
from broker.core.cluster.members.own_membership import (
    REBUILD_CODE,
    REMOVED_CODE,
    WIPED_CODE,
    OwnMembership,
    removed_message,
    replaced_message,
    wrong_directory_message,
)
from broker.core.cluster.peers import RemoteNode
from broker.core.cluster.versions import VersionCheck, outdated_message
from broker.core.cluster.write_counts import WriteCounts
from broker.core.metadata.nodes import NodeRecord, NodeState
from broker.text.formatting import excerpt
from broker.wire.commands import ClusterFound, CopiesSpread, NodeSeen, ZonesSet, encode
from broker.wire.peers import Dismissed, PeerFrame
from broker.wire.plans import TOPOLOGY
from raftlog.storage import GroupStore

NAME = "cluster"
"""The key under which the cluster identity is stored in the data directory."""

KNOWN_MAX = 1000
"""Maximum number of peer names that a node remembers until it restarts.

Beyond this limit, frames from unknown nodes that are not in the node list are dropped.
"""
LOGGED_REJECTIONS_MAX = 64
"""Maximum number of nodes for which dropped frames are logged."""
UNLISTED_PEER_MS = 10_000
"""How long a peer that is not in the node list is remembered after its last frame."""
DISMISS_MS = 1000
FORK_CHARACTERS_MAX = 400


class NodeList:
    """Keeps the peers in sync with the node list, and tracks unlisted nodes that send frames."""

    def __init__(self, cluster: Cluster, counts: WriteCounts, store: GroupStore) -> None:
        self._cluster, self._counts = cluster, counts
        self.own = OwnMembership(cluster)
        self._versions = VersionCheck(cluster)
        self._unlisted: dict[
            str, RemoteNode
        ] = {}  #: unlisted peers that have sent a frame recently
        self._known: dict[str, RemoteNode] = {}
        """All peers ever seen, so that frame sequence numbers continue if a node returns."""
        identity = store.read_meta(NAME)
        stored = decode_identity(identity).peers() if identity else ()
        self._addresses = PeerAddresses(cluster, stored)
        self._clones = CloneCheck(cluster, self._addresses)
        self._stored_commit = cluster.shard_zero.raft.commit
        self._seen = -1  #: the last node list revision that `sync_peers` has applied
        self._refused: set[str] = set()  #: nodes whose rejection has been logged
        self.sync_peers()

    # --- following the node list ----------------------------------------------------------

    def sync_peers(self) -> None:
        """Update the peers if the node list has changed."""
        cluster, members = self._cluster, self._cluster.members
        cluster.is_replaying = cluster.shard_zero.applied < self._stored_commit
        if self._seen == members.revision:
            return
        self._seen = members.revision
        self._addresses.update()
        listed = cluster.placement.listed_nodes()
        names = {
            raft_id(node.name, incarnation): node.name
            for node in (*members, *listed)
            for incarnation in range(node.incarnation + 1)
        }
        names[cluster.raft_id] = cluster.node
        names |= {raft_id(peer.id): peer.id for peer in cluster.config.cluster_nodes}
        names |= {peer.raft_id: peer.node for peer in self._unlisted.values()}
        cluster.names.update(names)
        present = {node.name for node in listed}
        for name in [name for name in cluster.peers if name not in present | set(self._unlisted)]:
            del cluster.peers[name]
        for node in listed:
            if node.name != cluster.node:
                self._unlisted.pop(node.name, None)
                peer = cluster.peers.get(node.name)
                if peer is None:
                    peer = cluster.peers[node.name] = self._peer(node.name)
                peer.listed, peer.unlisted = (node.host, node.port), False
                peer.host, peer.port = self._addresses.choose(peer)
                self._set_incarnation(peer, node.incarnation, node.disk)
        own = members.get(cluster.node)
        if own is not None:
            self._check_own_disk(own)

    def _set_incarnation(self, peer: RemoteNode, incarnation: int, disk: bytes) -> None:
        """Record a peer's incarnation and disk ID, unless a later one is already known."""
        cluster = self._cluster
        if incarnation > peer.incarnation:
            peer.incarnation, peer.raft_id = incarnation, raft_id(peer.node, incarnation)
            peer.disk, peer.writes, peer.known_since_ms = b"", 0, cluster.now_ms
            peer.heard_ms = min(peer.heard_ms, cluster.now_ms - cluster.config.link_lost_ms)
            cluster.names[peer.raft_id] = peer.node
        if incarnation == peer.incarnation:
            peer.known_disk = disk
            peer.writes = max(peer.writes, self._counts.saved_count(disk))

    def _check_own_disk(self, own: NodeRecord) -> None:
        """Stop this node if the node list records a different disk ID for it.

        The list may have been created without this node's participation.
        """
        cluster = self._cluster
        if own.incarnation < cluster.head.incarnation:
            return  # a rebuilt node is still replaying the time before it existed
        if cluster.head.disk in own.former:
            cluster.data.verdict = DataVerdict(DataState.REPLACED, replaced_message(own.name))
        elif (own.disk or own.incarnation) and cluster.head.disk != own.disk:
            cluster.data.verdict = DataVerdict(DataState.UNKNOWN, wrong_directory_message(own.name))

    def expire(self) -> None:
        """Forget unlisted peers that have stopped sending frames."""
        cluster = self._cluster
        for name, peer in list(self._unlisted.items()):
            if cluster.now_ms - peer.heard_ms > UNLISTED_PEER_MS:
                del self._unlisted[name]
                cluster.peers.pop(name, None)

    def endpoints(self) -> dict[str, tuple[str, int]]:
        """Return the (host, port) of every peer whose address is known."""
        endpoints = {}
        for peer in self._cluster.peers.values():
            peer.host, peer.port = place = self._addresses.choose(peer)
            if all(place):
                endpoints[peer.node] = place
        return endpoints

    # --- frames ---------------------------------------------------------------------------

    def admit(self, frame: PeerFrame) -> RemoteNode | None:
        """Return the peer that sent a frame, or None if the frame must be dropped."""
        cluster, name = self._cluster, frame.sender
        if cluster.is_replaying or cluster.head.fork:
            return None
        if frame.cluster != cluster.id or name == cluster.node:
            self.own.handle_other_cluster(frame)
            self._log_rejection(name, "it belongs to another cluster")
            return None
        if frame.target and frame.target != cluster.node:
            self._log_rejection(
                name,
                f"its frames are addressed to node '{frame.target}', which previously used this "
                "address",
            )
            return None
        if not cluster.head.is_reached:
            cluster.head.is_reached = frame.dialed in (None, split_address(cluster.head.endpoint))
        peer = cluster.peers.get(name)
        if not self._clones.accepts(peer, frame):
            return None
        record = cluster.members.get(name)
        if record is not None and self._dismiss_if_retired(record, frame):
            return None
        if not self.own.agrees_on_first_voters(frame):
            self._log_rejection(
                name, f"it was created with --replication-factor {frame.founding_factor}"
            )
            return None
        if not self.own.is_for_this_disk(frame):
            self._check_for_fork(record, frame)
            return None
        if peer is None:
            peer = self._unlisted_peer(frame)
            if peer is None:
                self._log_rejection(name, "it is not a member of the cluster")
                return None
        if frame.incarnation > peer.incarnation:
            if not frame.target_disk:  # only this cluster's node list has this node's disk ID
                return None  # no sign of a fork: the sender may still be copying that list
            self._set_incarnation(peer, frame.incarnation, frame.disk)
        known = peer.known_disk
        if frame.incarnation < peer.incarnation or frame.disk != (known or peer.disk or frame.disk):
            self._log_rejection(
                name, "its data directory is not the one registered with the cluster"
            )
            self._dismiss(peer, WIPED_CODE, wrong_directory_message(name), frame.disk)
            self._check_for_fork(record, frame)
            return None
        peer.disk, peer.endpoint = frame.disk, frame.endpoint
        peer.is_expected = self._addresses.is_expected(peer, frame.endpoint)
        if frame.fork:
            cluster.data.forks.record(name, frame.fork[:FORK_CHARACTERS_MAX], cluster.now_ms)
            return None
        if not self._counts.accepts(peer, frame):
            if cluster.data.verdict is None:
                self._log_rejection(name, "it has an old copy of its data directory")
            return None
        level = self._versions.level
        if frame.features < level:
            self._log_rejection(name, "it runs an earlier version of RaftMQ: upgrade it")
            # A registered node obeys only this code.
            self._dismiss(peer, REMOVED_CODE, outdated_message(name), frame.disk)
            return None
        if not (level or self._versions.may_take_part(frame)):
            return None
        self._refused.discard(name)
        peer.accepted_boot, peer.is_reached = frame.boot, frame.is_reached
        peer.trusted = not peer.unlisted and (bool(known) or record is None or record.founder)
        return peer

    def _dismiss_if_retired(self, node: NodeRecord, frame: PeerFrame) -> bool:
        """Dismiss a sender that was removed or replaced, and return whether it was."""
        name = node.name
        if node.state is NodeState.REMOVED and frame.incarnation <= node.incarnation:
            self._log_rejection(name, "it was removed")
            peer, code, text = self._unlisted_peer(frame), REMOVED_CODE, removed_message(name)
        elif frame.disk in node.former:
            self._log_rejection(name, "its data directory was replaced")
            peer, code, text = self._cluster.peers.get(name), REBUILD_CODE, replaced_message(name)
        else:
            return False
        self._dismiss(peer, code, text, frame.disk)
        return True

    def _check_for_fork(self, node: NodeRecord | None, frame: PeerFrame) -> None:
        """Report the sender of a dropped frame if it has data on a disk that was never listed."""
        cluster, name = self._cluster, excerpt(frame.sender)
        own = cluster.members.get(cluster.node)
        if own is None or own.disk != cluster.head.disk or frame.target_disk in own.former:
            return
        if frame.topology and (node is None or not node.has_had(frame.disk)):
            text = f"{name} and {cluster.node} belong to two clusters that were created separately"
            cluster.data.forks.record(name, text, cluster.now_ms)

    def _unlisted_peer(self, frame: PeerFrame) -> RemoteNode | None:
        """Return a `RemoteNode` for a sender that is not in the node list, or None.

        The sender's address is taken from its frame.
        """
        cluster, name = self._cluster, frame.sender
        peer = self._unlisted.get(name)
        if peer is None:
            full = name not in self._known and len(self._known) >= KNOWN_MAX
            host, port = split_address(frame.endpoint)
            if full or not host:
                return None
            peer = self._unlisted[name] = cluster.peers[name] = self._peer(name)
            peer.unlisted = True
            cluster.names[peer.raft_id] = name
            peer.listed = peer.host, peer.port = host, port
        peer.heard_ms = cluster.now_ms
        return peer

    def _peer(self, name: str) -> RemoteNode:
        peer = self._known.get(name)
        if peer is None:
            peer = self._known[name] = RemoteNode(name, raft_id(name))
            peer.known_since_ms = self._cluster.now_ms
        else:
            # Nothing could be sent to this peer for a while. Skip a sequence number so that it
            # detects a lost frame and its clients request the deliveries they missed.
            peer.number_out += 1
        return peer

    def _log_rejection(self, name: str, why: str) -> None:
        self._cluster.counters.malformed_frames += 1
        if name not in self._refused and len(self._refused) < LOGGED_REJECTIONS_MAX:
            self._refused.add(name)
            self._cluster.log(f"ignoring node '{excerpt(name)}' because {why}")

    def _dismiss(self, peer: RemoteNode | None, code: int, text: str, disk: bytes) -> None:
        if peer is None:
            return
        peer.trusted = False
        if self._cluster.now_ms - peer.dismissed_ms >= DISMISS_MS:
            peer.dismissed_ms = self._cluster.now_ms
            peer.records.append(Dismissed(code, text, disk))

    # --- node list updates by the leader of shard 0 ---------------------------------------

    def register(self) -> None:
        """Create the node list if necessary, and record the nodes' disk IDs and addresses."""
        cluster = self._cluster
        if not cluster.shard_zero.in_service:
            return
        if not cluster.members.version:
            founders = cluster.placement.first_nodes
            nodes = tuple((peer.id, peer.host, peer.peer_port) for peer in founders)
            cluster.submit(TOPOLOGY, encode(ClusterFound(nodes)))
            return
        for node in cluster.members.present:
            if node.name == cluster.node:
                self._record_contact(node, cluster.head.disk, cluster.head.endpoint)
                continue
            peer = cluster.peers.get(node.name)
            if peer is not None and peer.disk and cluster.is_reachable(peer):
                self._record_contact(node, peer.disk, peer.endpoint)
            elif self._addresses.is_relocated:
                self._record_contact(node, node.disk, self._addresses.after_relocation(node))
        self._spread_first_copies()
        self._record_zones()

    def _spread_first_copies(self) -> None:
        """Spread a new cluster's replicas evenly once its last founding node has connected.

        This runs only while a founder's disk ID is still unrecorded, so it never affects an
        established cluster. It is unnecessary if the nodes have zones, which spread the replicas
        anyway.
        """
        cluster, members = self._cluster, self._cluster.members
        missing = {cluster.placement.id_of(node.name) for node in members.present if not node.disk}
        zones = [cluster.head.zone, *(peer.zone for peer in cluster.peers.values())]
        if (
            members.version != 1
            or not missing
            or all(zones)
            or not cluster.placement.pending_moves()
        ):
            return
        if missing <= cluster.live():
            cluster.submit(TOPOLOGY, encode(CopiesSpread(members.version)))

    def _record_zones(self) -> None:
        """Record the nodes' zones, initially waiting until every member has reported one.

        Waiting lets the shards move once, instead of after each node's restart. A node that reports
        no zone keeps its recorded zone.
        """
        cluster, members = self._cluster, self._cluster.members
        told = {name: peer.zone for name, peer in cluster.peers.items()}
        told[cluster.node] = cluster.head.zone
        zones = {node: told.get(node.name) or node.zone for node in members.present}
        is_first = not any(node.zone for node in members.present)
        if is_first and not all(zones[node] for node in members.in_state(NodeState.MEMBER)):
            return
        changed = tuple((node.name, zone) for node, zone in zones.items() if zone != node.zone)
        if changed and members.is_settled():
            cluster.submit(TOPOLOGY, encode(ZonesSet(members.version, changed)))

    def _record_contact(self, node: NodeRecord, disk: bytes, endpoint: str) -> None:
        host, port = split_address(endpoint)
        moved = bool(host) and (host, port) != (node.host, node.port)
        if disk and ((node.disk == disk and moved) or not (node.disk or node.incarnation)):
            self._cluster.submit(TOPOLOGY, encode(NodeSeen(node.name, disk, host, port)))
