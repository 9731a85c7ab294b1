"""Chooses the address at which this node dials each peer.

A node is *relocated* while its settings list every member at another address than its node list.
Either the whole cluster has moved, or its disks were cloned and the original cluster still runs at
the stored addresses. A relocated node therefore dials none of them, and as the leader of shard 0 it
replaces them all. Addresses are compared as configured, and never resolved.
"""

from collections.abc import Iterable
from typing import Final

from broker.config import Peer, join_address, raft_id, split_address
from broker.core.cluster.cluster import Cluster
from broker.core.cluster.peers import RemoteNode
from broker.core.metadata.nodes import NodeRecord

ADDRESS_MS: Final = 2000
"""How long to try one address of an unreachable peer before moving on to the next."""
_UNKNOWN: Final = ".unknown.invalid"
"""Ends the host of a node whose address is unknown, because the node list requires a host."""


class PeerAddresses:
    """Combines the addresses in the peers' frames, this node's settings and the node list."""

    def __init__(self, cluster: Cluster, stored: Iterable[Peer]) -> None:
        """`stored` are the nodes as they were when the data directory was created."""
        self._cluster, self._began_ms = cluster, cluster.now_ms
        peers = cluster.config.cluster_nodes
        self._in_settings = {peer.id: (peer.host, peer.peer_port) for peer in peers}
        self._unedited = {peer.id for peer in stored if peer in peers}
        self.is_relocated = False

    def update(self) -> None:
        """Compare the settings with the node list, which has changed."""
        # An unedited entry differs from the list if that node has moved, which is no relocation.
        elsewhere = [
            self._in_settings[node.name] != (node.host, node.port)
            and node.name not in self._unedited
            for node in self._cluster.placement.listed_nodes()
            if node.name in self._in_settings
        ]
        self.is_relocated = len(elsewhere) > 1 and all(elsewhere)

    def is_expected(self, peer: RemoteNode, endpoint: str) -> bool:
        """Return whether the node list or the settings have this address for a peer."""
        place = split_address(endpoint)
        return place == peer.listed or place == self._in_settings.get(peer.node) or not endpoint

    def after_relocation(self, node: NodeRecord) -> str:
        """Return the address that a relocated leader records for a node that it cannot reach."""
        unknown = f"{raft_id(node.name):x}{_UNKNOWN}", node.port
        return join_address(*self._in_settings.get(node.name, unknown))

    def choose(self, peer: RemoteNode) -> tuple[str, int]:
        """Return the address to use for a peer, or ("", 0) if there is none.

        The address that the peer advertises takes precedence, followed by this node's settings and
        then the node list. Any of them can be outdated, so the addresses of an unreachable peer are
        tried in rotation.
        """
        cluster = self._cluster
        places = [split_address(peer.endpoint), self._in_settings.get(peer.node, ("", 0))]
        # A leader cannot replace the address of a node without a disk ID, so that node dials first.
        node = cluster.members.get(peer.node)
        has_started = node is None or node.disk or node.incarnation
        if peer.unlisted or (has_started and not self.is_relocated):
            places.append(peer.listed)
        known = [at for at in dict.fromkeys(places) if all(at) and not at[0].endswith(_UNKNOWN)]
        if not known:
            return "", 0
        if cluster.is_reachable(peer):
            return known[0]
        lost_ms = peer.heard_ms + cluster.config.link_lost_ms
        silent_ms = cluster.now_ms - max(lost_ms, self._began_ms)
        return known[silent_ms // ADDRESS_MS % len(known)]
