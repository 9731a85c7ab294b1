"""Tests that a node whose state has diverged stops while the other nodes continue."""

from pathlib import Path

import pytest

from tests.end_to_end.storage.rebuilds import request_rebuild, wait_rebuilt
from tests.end_to_end.traffic import Publisher, assert_each_once, publish, receive
from tests.support.cluster import ROOT, Cluster, ClusterNode, eventually

pytestmark = pytest.mark.slow


class FaultyCluster(Cluster):
    """A three-node cluster in which one node has a faulty state machine (odd_node.py)."""

    odd = "n3"  #: the faulty node; set to "" to start it without the fault

    def arguments(self, node: ClusterNode) -> list[str]:
        words = super().arguments(node)
        if node.id == self.odd:
            assert words[1:3] == ["-m", "broker.cli"]
            words[1:3] = [str(ROOT / "tests" / "end_to_end" / "storage" / "odd_node.py")]
        return words


def test_consistent_replicas_pass_audit_and_keep_running(tmp_path: Path) -> None:
    with Cluster(tmp_path, settings={"RAFTMQ_AUDIT_MS": "300"}) as cluster:
        cluster.wait_ready()
        publish(cluster.url, "work", range(50))
        for node in cluster.nodes:
            eventually(
                lambda node=node: node.metric("raftmq_audits_equal_total") >= 4,  # type: ignore[misc]
                15,
                f"{node.id} to find its replicas equal to those of the others",
            )
        assert all(node.metric("raftmq_audits_different_total") == 0 for node in cluster.nodes)
        assert len(cluster.running) == 3


def test_diverged_replica_stops_and_logs_recovery_steps(tmp_path: Path) -> None:
    with FaultyCluster(tmp_path, settings={"RAFTMQ_AUDIT_MS": "300"}) as cluster:
        cluster.wait_ready()
        odd = cluster.node(cluster.odd)
        with Publisher(cluster.url, "work") as publisher:
            publisher.wait_more(20)
            assert odd.running
            publish(cluster.url, "other", ["odd"])  # type: ignore[arg-type]
            eventually(lambda: not odd.running, 15, "the odd node to stop")
            publisher.wait_more(20)
        assert odd.process is not None
        assert odd.process.returncode == 1
        last_words = odd.log()[-2000:]
        shard = cluster.queue("other").shard
        assert f"the state of shard {shard} on node n3 after entry" in last_words
        assert "raftmq node rebuild" in last_words
        assert [node.id for node in cluster.running] == ["n1", "n2"]

        # The node must not start on this data, and only an operator may discard it.
        cluster.odd = ""
        cluster.restart(odd)
        eventually(lambda: not odd.running, 15, "the odd node to refuse to start")
        assert odd.process.returncode == 1
        assert "this node must not be restarted" in odd.log().splitlines()[-1]
        request_rebuild(odd)
        cluster.restart(odd)
        wait_rebuilt(cluster, odd)
        assert_each_once(receive(cluster.url, "work", publisher.confirmed), publisher.confirmed)
