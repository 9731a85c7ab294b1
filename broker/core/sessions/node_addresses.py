"""Sends the addresses of the cluster's nodes to this node's clients.

To fail over, a client needs the current address of every node, including nodes that joined or moved
after it connected. `Welcome` lists all nodes known so far, which just after startup may be only
this one. Whenever a node joins, leaves or moves, the next heartbeat carries the full list again.
"""

from broker.core.cluster.cluster import Cluster
from broker.core.sessions.sessions import ClientLink


class NodeAddresses:
    """Sends the list of node addresses to each client once per change."""

    def __init__(self, cluster: Cluster) -> None:
        self._cluster = cluster
        self._known: list[str] = []

    def current(self) -> list[str]:
        """Return the host:port of every node, starting with this one.

        The same list object is returned until an address changes. Nodes that have not been in
        contact since this node started are omitted.
        """
        cluster = self._cluster
        others = [p.address for p in cluster.peers.values() if p.address and not p.unlisted]
        known = [cluster.address, *others]
        if known != self._known:
            self._known = known
        return self._known

    def take_update(self, link: ClientLink, known: list[str]) -> list[str]:
        """Return the address list `known` if the client has not received it yet, otherwise [].

        The list is then marked as sent. The node's internal clients cannot fail over, so they never
        receive addresses.
        """
        if link.nodes is known or link.is_own:
            return []
        link.nodes = known
        return known
