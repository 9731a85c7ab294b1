"""Logs once when a peer becomes unreachable and once when it is reachable again."""

from broker.config import join_address
from broker.core.cluster.cluster import Cluster
from broker.core.cluster.peers import RemoteNode

RELAY_LOG_DELAY_MS = 2000
"""How long frames are relayed before that is logged. Relaying briefly is normal after a restart."""


class PeerLog:
    """Logs changes in peer connectivity."""

    def __init__(self, cluster: Cluster) -> None:
        self._cluster = cluster
        self._began_ms = cluster.now_ms
        self._logged: list[str] = []
        self._detours: dict[str, str] = {}  #: the relay for each peer, as last logged
        self._relayed_since_ms: dict[str, int] = {}
        self._unknown = [peer.id for peer in cluster.config.cluster_nodes]
        """Nodes named in the settings that have not yet been checked against the node list."""

    def log_changes(self) -> None:
        """Log the peers that have become unreachable or reachable since the last call.

        Unreachable peers are expected just after startup and are not logged then.
        """
        cluster = self._cluster
        self._log_detours()
        self._log_unknown_nodes()
        others = [peer for peer in cluster.peers.values() if not peer.unlisted]
        silent = [peer.node for peer in others if not cluster.is_reachable(peer)]
        starting = cluster.now_ms - self._began_ms < cluster.config.link_lost_ms
        if silent == self._logged or (silent and starting):
            return
        self._logged = silent
        places = ", ".join(_describe(cluster.peers[node]) for node in silent)
        if not silent:
            cluster.log(f"node {cluster.node} is connected to all other nodes")
        elif len(silent) < len(others):
            cluster.log(f"node {cluster.node} cannot reach {places}; retrying")
        else:
            cluster.log(
                f"node {cluster.node} cannot reach any other node ({places}); retrying. Check "
                "that the other nodes are running and that --cluster-nodes lists their peer "
                "ports. If so, check their logs to see whether they are rejecting this node"
            )

    def _log_unknown_nodes(self) -> None:
        """Log once if the settings name nodes that an operator has not added to the cluster."""
        cluster = self._cluster
        is_new = cluster.now_ms - self._began_ms < cluster.config.link_lost_ms
        if not self._unknown or is_new or not cluster.members.version or not cluster.serving():
            return
        unknown = [name for name in self._unknown if cluster.members.get(name) is None]
        self._unknown = []
        if unknown:
            cluster.log(
                f"--cluster-nodes lists {' and '.join(unknown)}, but the cluster has no such "
                f"node: to add it, run `raftmq cluster add {unknown[0]} HOST:PEERPORT`"
            )

    def _log_detours(self) -> None:
        cluster = self._cluster
        self._relayed_since_ms = {
            node: self._relayed_since_ms.get(node, cluster.now_ms)
            for node in cluster.detours
            if node in cluster.peers and self._is_alive(cluster.peers[node])
        }
        detours = {
            node: cluster.detours[node]
            for node, since_ms in self._relayed_since_ms.items()
            if cluster.now_ms - since_ms >= RELAY_LOG_DELAY_MS
        }
        before, self._detours = self._detours, detours
        for node, by in detours.items():
            if node not in before:
                peer = cluster.peers[node]
                cluster.log(
                    f"nodes {cluster.node} and {node} at {join_address(peer.host, peer.port)} "
                    f"cannot reach each other in at least one direction, so node {by} is relaying "
                    "their messages. Check the network between them"
                )
        for node in before:
            if node in cluster.peers and cluster.reaches(cluster.peers[node]):
                cluster.log(f"nodes {cluster.node} and {node} can reach each other directly again")

    def _is_alive(self, peer: RemoteNode) -> bool:
        """Return whether a peer is reachable, directly or through a relay.

        A stopped peer doesn't count, because in that case the network is not the problem.
        """
        cluster = self._cluster
        by_detour = peer.heard_ms > peer.linked_ms
        return cluster.is_linked(peer) or (by_detour and cluster.is_reachable(peer))


def _describe(peer: RemoteNode) -> str:
    if peer.host:
        return f"{peer.node} at {join_address(peer.host, peer.port)}"
    why = "--cluster-nodes does not list" if peer.known_disk else "has not joined yet"
    return f"{peer.node}, which {why}"
