"""Tests for when a cluster records that all of its nodes support the newest features."""

import pytest

from broker.errors import Refused
from broker.wire.tasks import TaskFilter
from tests.broker.tasks.task_cluster import TaskCluster, end


def restart_without_n3(cluster):
    del cluster.engines["n3"]
    for name in ("n1", "n2"):
        cluster.start(name)
    cluster.run_until(lambda: all(e.readiness()[0] for e in cluster.engines.values()))


def history_after_one_run(cluster):
    worker = cluster.worker()
    worker.run([end(id="a")])
    return [run.task_id for run in worker.tasks.runs(TaskFilter())]


def test_unused_cluster_keeps_its_features_if_it_restarts_without_a_node():
    cluster = TaskCluster()
    cluster.run(2)
    restart_without_n3(cluster)
    assert history_after_one_run(cluster) == ["a"]


def test_new_cluster_gets_its_features_when_its_last_node_starts():
    cluster = TaskCluster(without=("n3",))
    with pytest.raises(Refused, match="node n3 has been unreachable"):
        cluster.worker(queues=()).tasks.history()
    for name in ("n1", "n2", "n3"):
        cluster.start(name)
    cluster.run_until(lambda: all(e.readiness()[0] for e in cluster.engines.values()))
    cluster.run(2)
    restart_without_n3(cluster)
    assert history_after_one_run(cluster) == ["a"]


def test_upgraded_cluster_records_no_feature_until_one_is_used():
    cluster = TaskCluster(upgraded=True)
    cluster.run(60)
    assert cluster.leader_replica(0).machine.features == 0
