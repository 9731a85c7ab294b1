"""Promotes joining nodes to members, on request or as soon as they have caught up."""

from broker.config import join_address
from broker.core.cluster.cluster import Cluster
from broker.core.cluster.members.move_checks import change_in_progress, quorum_error
from broker.core.metadata.nodes import NodeRecord, NodeState
from broker.wire.commands import NodePromote, encode
from broker.wire.plans import TOPOLOGY


def why_not_promoted(cluster: Cluster, node: NodeRecord) -> str:
    """Return why a joining node cannot be promoted now, or "". Any node can evaluate this."""
    name = node.name
    if running := change_in_progress(cluster):
        return running
    peer = cluster.peers.get(name)
    is_live = name == cluster.node or (peer is not None and cluster.counts_for_quorum(peer))
    if not node.disk or not is_live:
        return (
            f"{name} cannot be reached at {join_address(node.host, node.port)}: start it with "
            f"--node-id {name} and --join{'' if node.promotes else ', then promote it'}"
        )
    if not _is_caught_up(cluster, cluster.placement.id_of(name)):
        remedy = "" if node.promotes else ": try again in a moment"
        return f"{name} is still catching up on shard 0{remedy}"
    if node.promotes and cluster.forks_seen():
        return "the cluster has forked: see `raftmq status`"
    names = [*cluster.placement.member_names(), name]
    fault = quorum_error(cluster, names, is_even=_is_even(cluster))
    return fault and f"cannot promote {name}: {fault}"


def command_for(cluster: Cluster, name: str) -> NodePromote:
    return NodePromote(cluster.members.version, name, _is_even(cluster))


def propose(cluster: Cluster, name: str) -> None:
    cluster.submit(TOPOLOGY, encode(command_for(cluster, name)))


def _is_caught_up(cluster: Cluster, id: int) -> bool:
    if cluster.shard_zero.in_service:
        return cluster.shard_zero.is_caught_up(id)
    return id in cluster.placement.caught_up.get(TOPOLOGY, (0, []))[1]


def _is_even(cluster: Cluster) -> bool:
    """Return whether every member has held every shard so far, so replicas can be placed evenly."""
    return len(cluster.placement.member_names()) == cluster.placement.replication_factor


class AutoPromotion:
    """Promotes the nodes that were added with `--promote`, one at a time."""

    def __init__(self, cluster: Cluster) -> None:
        self._cluster = cluster
        self._proposed: set[str] = set()

    def run(self) -> None:
        cluster = self._cluster
        joining = [node for node in cluster.members.in_state(NodeState.JOINING) if node.promotes]
        for name in sorted(self._proposed.difference(node.name for node in joining)):
            self._proposed.remove(name)
            if name in cluster.placement.member_names():
                cluster.log(f"node {name} has caught up and was promoted")
                cluster.audit("promote node", {"node": name})
        for node in joining:
            if cluster.shard_zero.in_service and not why_not_promoted(cluster, node):
                self._proposed.add(node.name)
                propose(cluster, node.name)
                return
