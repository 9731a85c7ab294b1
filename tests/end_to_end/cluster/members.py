"""Changes and inspects the members of a real cluster."""

import subprocess
import sys

from broker.cli.node_requests import request_any_node
from broker.wire.placement import preferred_leader, replicas_of
from broker.wire.status import ClusterStatus, decode_cluster
from tests.support.cluster import NODES, Cluster, ClusterNode, eventually, python_environment

MOVED_S = 40.0
QUEUE = "moving"


def raftmq(cluster: Cluster, *words: str) -> subprocess.CompletedProcess[str]:
    """Run `raftmq cluster ...` against the responsive nodes."""
    urls = ",".join(node.http_url for node in cluster.responsive)
    return NODES.run(
        [sys.executable, "-m", "broker.cli", "cluster", *words, "--url", urls],
        cwd=cluster.directory,
        env=python_environment(),
        timeout=30,
    )


def done(cluster: Cluster, *words: str) -> None:
    """Retry `raftmq cluster ...` until it succeeds, since shards may still be moving."""

    def once() -> bool:
        ran = raftmq(cluster, *words)
        assert ran.returncode in (0, 1), ran.stderr
        return ran.returncode == 0

    eventually(once, MOVED_S, f"raftmq cluster {' '.join(words)}")


def members(cluster: Cluster) -> ClusterStatus:
    """Return the data of `raftmq cluster members` without starting a process."""
    return decode_cluster(request_any_node(cluster.responsive[0].http_url, "/cluster/members"))


def wait_settled(cluster: Cluster) -> ClusterStatus:
    eventually(lambda: members(cluster).settled, MOVED_S, "a settled list")
    return members(cluster)


def state_of(cluster: Cluster, name: str) -> str:
    return {node.node: node.state for node in members(cluster).nodes}[name]


def wait_ended(node: ClusterNode) -> int:
    eventually(lambda: not node.running, MOVED_S, f"{node.id} to end")
    assert node.process is not None
    return node.process.returncode


def add(cluster: Cluster, name: str) -> ClusterNode:
    """Add, start and promote a new node, and wait for the cluster to settle."""
    node = cluster.join(name)
    done(cluster, "add", name, f"127.0.0.1:{node.peer_port}")
    cluster.restart(node)
    done(cluster, "promote", name)
    wait_settled(cluster)
    return node


def is_settled(cluster: Cluster) -> bool:
    """Return whether all shards are on their preferred leaders.

    Tests wait for this because a new leader has no record of existing cached copies.
    """
    names = [node.id for node in cluster.nodes]
    shards = cluster.status(cluster.nodes[0]).shards
    return all(
        shard.leader == preferred_leader(replicas_of(shard.shard, names, 3)) for shard in shards
    )
