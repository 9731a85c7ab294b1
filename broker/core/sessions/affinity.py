"""Client affinity: redirecting a client to the node that leads the shards it uses most."""

from broker.core.cluster.cluster import Cluster
from broker.core.cluster.peers import RemoteNode
from broker.core.sessions.handshake import SLOW_WRITE_US
from broker.core.sessions.service import Services
from broker.core.sessions.sessions import LocalSession

REDIRECT_FRACTION = (2, 3)
"""Fraction of a client's operations that must go to one other node to trigger a redirect."""


class Affinity:
    """Selects the node to which each local client should be redirected, if any."""

    def __init__(self, cluster: Cluster, services: Services) -> None:
        self._cluster, self._holds = cluster, services.pins_session

    def find_better_node(self, local: LocalSession) -> str:
        """Return the host:port of a better node for a client, or "" if it should stay here.

        This also resets the client's per-shard operation counts.
        """
        uses, local.uses = local.uses, {}
        cluster = self._cluster
        if cluster.should_offload(cluster.node):
            return self._pick_other_node(local.caller.session)
        config, total = cluster.config, sum(uses.values())
        if not 0 < config.move_client_uses_min <= total <= config.move_client_uses_max:
            return ""
        by_node: dict[str, int] = {}
        for shard, count in uses.items():
            leader = cluster.leader_of(shard)
            by_node[leader] = by_node.get(leader, 0) + count
        node = max(by_node, key=lambda each: by_node[each])
        numerator, denominator = REDIRECT_FRACTION
        if by_node[node] * denominator < total * numerator:
            return ""
        peer = cluster.peers.get(node)
        if peer is None or not self._accepts_clients(peer):
            return ""
        # Memory queues cannot move with their session.
        return "" if cluster.topology.owned_by(local.caller.session) else peer.address

    def _pick_other_node(self, session: int) -> str:
        """Pick a host:port for a client of a drained or slow node, or "" if it must stay."""
        if any(holds(session) for holds in self._holds):
            return ""
        peers = self._cluster.peers.values()
        able = sorted(peer.address for peer in peers if self._accepts_clients(peer))
        return able[session % len(able)] if able else ""

    def _accepts_clients(self, peer: RemoteNode) -> bool:
        cluster = self._cluster
        if peer.unlisted or not cluster.can_lead(peer) or cluster.should_offload(peer.node):
            return False
        # On a slow node, the session could expire while the client waits to resume it.
        write_us = max(peer.write_us, cluster.majority_write_us(cluster.shard_zero.raft))
        return write_us < SLOW_WRITE_US
