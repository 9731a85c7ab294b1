"""Tests for replica placement under load, by rebalancing and across zones."""

from pathlib import Path

import pytest

from broker.wire.status import decode_cluster
from tests.end_to_end.cluster.members import MOVED_S, QUEUE, done, members, raftmq, wait_settled
from tests.end_to_end.traffic import Publisher, assert_each_once, publish, receive
from tests.support.cluster import READY_S, Cluster, ClusterNode, eventually

pytestmark = pytest.mark.slow

UNEVEN_NODE = """
from broker.cli import cli
from broker.core.cluster.members.membership import NodeList

NodeList._spread_first_copies = lambda self: None
cli()
"""


def copies(cluster: Cluster) -> list[int]:
    """Return the sorted replica counts of the nodes, excluding shard 0."""
    return sorted(len(node.votes) - 1 for node in members(cluster).nodes)


def is_complete(node: ClusterNode) -> bool:
    """Return whether the node's member list is settled and has every node's disk ID."""
    code, body = node.http("/cluster/members")
    seen = decode_cluster(body) if code == 200 else None
    return seen is not None and seen.settled and all(each.known for each in seen.nodes)


class UnevenCluster(Cluster):
    """Its first start leaves the replicas where hashing puts them, as releases before 0.2.0 did."""

    def arguments(self, node):
        python, *words = super().arguments(node)
        return [python, *(words if node.log() else ["-c", UNEVEN_NODE, *words[2:]])]


def test_rebalance_completes_despite_killed_node(tmp_path: Path) -> None:
    with UnevenCluster(tmp_path, nodes=5, shards=6) as cluster:
        eventually(lambda: is_complete(cluster.nodes[0]), READY_S, "a list with all disks")
        cluster.stop()
        cluster.start()
        cluster.wait_ready()
        eventually(lambda: copies(cluster) == [2, 2, 3, 4, 4], MOVED_S, "the copies of before")
        with Publisher(cluster.url, QUEUE) as traffic:
            traffic.wait_more(50)
            plan = raftmq(cluster, "rebalance", "--dry-run").stdout
            assert "2 shards will move: 2 replicas, about 0." in plan
            assert copies(cluster) == [2, 2, 3, 4, 4]

            done(cluster, "rebalance", "--yes")
            leader = cluster.leader_of(4)  # one of the shards that move
            cluster.kill(leader)
            traffic.wait_more(50)
            cluster.restart(leader)
            cluster.wait_ready()
            wait_settled(cluster)
            # A node that has just started may not have learned of all replicas yet.
            eventually(lambda: copies(cluster) == [3, 3, 3, 3, 3], MOVED_S, "as many on each")
            assert "no replicas will move" in raftmq(cluster, "rebalance", "--dry-run").stdout
            traffic.wait_more(50)
        confirmed = traffic.confirmed
        assert_each_once(receive(cluster.url, QUEUE, confirmed), confirmed)


def test_queues_survive_loss_of_zone(tmp_path: Path) -> None:
    queues = ["a", "b", "c"]
    with Cluster(tmp_path, nodes=5, shards=4, zones=3) as cluster:
        cluster.wait_ready()

        def is_apart() -> bool:
            seen = members(cluster)
            kept = [{n.zone for n in seen.nodes if shard in n.votes} for shard in (1, 2, 3)]
            return seen.settled and all(len(each) == 3 for each in kept)

        eventually(is_apart, 20, "each shard with a copy in each zone")
        for queue in queues:
            publish(cluster.url, queue, range(20))
        with Publisher(cluster.url, QUEUE) as traffic:
            traffic.wait_more(50)
            dying = [node for node in cluster.nodes if cluster.zone_of(node) == "z1"]
            assert len(dying) == 2
            eventually(  # nodes in other zones may have won the first elections
                lambda: any(node.leads for node in members(cluster).nodes if node.zone == "z1"),
                30,
                "a leader in the zone",
            )
            for node in dying:
                assert node.process is not None
                node.process.kill()
            eventually(lambda: len(cluster.running) == 3, 10, "both nodes have died")
            traffic.wait_more(50)
            for queue in queues:
                publish(cluster.url, queue, range(20, 30))
        for queue, count in {**dict.fromkeys(queues, 30), QUEUE: traffic.confirmed}.items():
            assert_each_once(receive(cluster.url, queue, count), count)
