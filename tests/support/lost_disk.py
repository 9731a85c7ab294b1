"""Wipes the disk of a real node, and checks whether the cluster has replaced its replicas."""

import shutil

from broker.wire.status import decode_cluster, decode_status
from tests.support.cluster import Cluster, ClusterNode


def empty(node: ClusterNode) -> None:
    """Delete a stopped node's data directory, or its contents if it is a mount point."""
    shutil.rmtree(node.data_dir, ignore_errors=node.data_dir.is_mount())


def wipe(cluster: Cluster, node: ClusterNode) -> None:
    cluster.kill(node)
    empty(node)
    cluster.restart(node)


def is_redundant(cluster: Cluster, node: ClusterNode, incarnation: int) -> bool:
    """Return whether all nodes report three copies of each shard, and this incarnation."""

    def is_whole(viewer: ClusterNode) -> bool:
        assert node.running, node.log()[-3000:]
        answers = [viewer.http(path) for path in ("/cluster/members", "/status", "/ready")]
        if any(code != 200 for code, _ in answers):
            return False
        seen, status = decode_cluster(answers[0][1]), decode_status(answers[1][1])
        return (
            seen.settled
            and (node.id, incarnation) in [(each.node, each.incarnation) for each in seen.nodes]
            and (status.failures_tolerated, status.rebuilds, status.forks) == (1, [], {})
        )

    return all(map(is_whole, cluster.running))
