"""Tests for when a cluster records that all of its nodes support the newest features."""

import pytest

from broker.errors import Refused
from broker.wire.features import Feature
from broker.wire.peers import RaftRecord
from broker.wire.tasks import TaskFilter
from tests.broker.cluster.membership import ask, promote, start_new
from tests.broker.tasks.task_cluster import TaskCluster, end
from tests.broker.three_nodes import NODES, ThreeNodes, drop_records


def restart(cluster, *names):
    for name in names:
        cluster.start(name)
    cluster.run_until(lambda: all(e.readiness()[0] for e in cluster.engines.values()))
    cluster.run(2)


def history_after_restart_without_n3(cluster):
    del cluster.engines["n3"]
    restart(cluster, "n1", "n2")
    worker = cluster.worker()
    worker.run([end(id="a")])
    return [run.task_id for run in worker.tasks.runs(TaskFilter())]


def test_unused_cluster_keeps_its_features_if_it_restarts_without_a_node():
    cluster = TaskCluster()
    cluster.run(2)
    assert history_after_restart_without_n3(cluster) == ["a"]


def test_new_cluster_gets_its_features_when_its_last_node_starts():
    cluster = TaskCluster(without=("n3",))
    with pytest.raises(Refused, match="node n3 has been unreachable"):
        cluster.worker(queues=()).tasks.history()
    restart(cluster, *NODES)
    assert history_after_restart_without_n3(cluster) == ["a"]


def test_unused_cluster_gets_its_features_when_its_last_node_is_upgraded():
    cluster = TaskCluster(older={"n3": Feature.EVEN_START})
    restart(cluster, *NODES)
    assert cluster.leader_replica(0).machine.features == 0
    cluster.older.clear()
    restart(cluster, "n3")
    assert history_after_restart_without_n3(cluster) == ["a"]


@pytest.mark.slow
def test_node_with_stale_node_list_enables_no_feature():
    cluster = ThreeNodes(without=("n3",), older={"n4": Feature.EVEN_START})
    cluster.run(100)
    ask(cluster, "add", "n4", 4)
    start_new(cluster, "n4", 4)
    cluster.run(200)
    promote(cluster, "n4")
    cluster.on_frame = lambda source, target, frame: (
        drop_records(frame, lambda record: type(record) is RaftRecord) if target == "n3" else frame
    )
    late = cluster.start("n3")._cluster
    cluster.run(40)
    assert [node.name for node in late.listed_nodes()] == [*NODES]
    assert cluster.leader_replica(0).machine.features == 0
