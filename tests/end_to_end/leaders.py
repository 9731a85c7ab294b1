"""Waits for the leadership transfers that follow a cluster's first elections."""

from broker.wire.placement import preferred_leader, replicas_of
from tests.support.cluster import Cluster, eventually


def wait_balanced(cluster: Cluster) -> None:
    """Wait until every shard is on its preferred leader, if that node is running."""
    ids = [node.id for node in cluster.nodes]

    def balanced() -> bool:
        preferred = {n: preferred_leader(replicas_of(n, ids, 3)) for n in range(cluster.shards)}
        return all(
            cluster.leader_of(number).id == id
            for number, id in preferred.items()
            if cluster.node(id).running
        )

    eventually(balanced, 60, "each shard to be led by its preferred node")
