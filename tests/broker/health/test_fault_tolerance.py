"""Tests that reports of fault tolerance count the replicas of a shard, not the cluster's nodes."""

import pytest

from broker.actions.nodes import RemoveNode, SetReplicas
from broker.health import DoctorMeasurements, Severity, run_health_checks
from broker.wire.status import encode_cluster, encode_status
from tests.broker.three_nodes import ThreeNodes


def cluster_of(nodes, replicas):
    names = [f"n{number + 1}" for number in range(nodes)]
    cluster = ThreeNodes(nodes=names, shards=4, replication_factor=replicas)
    cluster.run(40)
    return cluster


@pytest.mark.parametrize(
    ("nodes", "replicas", "severity", "text"),
    [
        (3, 3, Severity.CRITICAL, "One more failure will stop the cluster: "),
        (5, 3, Severity.CRITICAL, "One more failure can stop shard"),
        (5, 5, Severity.WARNING, "Node n1 has had no contact"),
        (6, 5, Severity.WARNING, "Node n1 has had no contact"),
    ],
)
def test_lost_node_is_critical_if_a_shard_has_no_spare_replica(nodes, replicas, severity, text):
    cluster = cluster_of(nodes, replicas)
    observer = cluster.engines["n1"]
    assert observer.status().shards_at_risk == []
    (hosted,) = [each.votes for each in observer.members().nodes if each.node == "n2"]
    if nodes >= 5:
        hosted = [shard for shard in hosted if shard]  # every node hosts shard 0
    del cluster.engines["n2"]
    cluster.run(100)
    status = observer.status()
    (warning,) = [each for each in run_health_checks(status) if "no contact" in each.text]
    assert warning.severity == severity and warning.text.startswith(text)
    assert status.shards_at_risk == (hosted if replicas == 3 else [])


@pytest.mark.parametrize(("replicas", "tolerated"), [(3, "1 failure"), (5, "2 failures")])
def test_removal_prompt_counts_replicas(replicas, tolerated):
    members = encode_cluster(cluster_of(6, replicas).engines["n1"].members())
    plan = RemoveNode(node="n6").plan(lambda path: members)
    assert plan.text.endswith(f"the cluster will tolerate {tolerated}")


@pytest.mark.parametrize(("nodes", "replicas", "warns"), [(6, 3, False), (4, 5, True)])
def test_even_node_count_is_accepted_if_it_adds_capacity(nodes, replicas, warns):
    cluster = cluster_of(nodes, replicas)
    measured = DoctorMeasurements(members=list(cluster.engines))
    warnings = run_health_checks(cluster.engines["n1"].status(), measured=measured)
    assert any("no more failures" in each.text for each in warnings) == warns


@pytest.mark.parametrize(
    ("before", "after", "down", "text"),
    [
        (3, 5, (), "2 failures (now: 1)"),
        (3, 1, (), "no failure (now: 1)"),
        (3, 4, (), "1 failure (now: 1); 4 replicas tolerate no more failures than 3"),
        (5, 3, ("n2",), "1 failure (now: 1), but possibly no failure without n2"),
    ],
)
def test_replica_prompt_counts_running_nodes(before, after, down, text):
    cluster = cluster_of(5, before)
    for name in down:
        del cluster.engines[name]
    cluster.run(100)
    observer = cluster.engines["n1"]
    responses = {
        "/cluster/members": encode_cluster(observer.members()),
        "/status": encode_status(observer.status()),
    }
    assert SetReplicas(replicas=after).plan(responses.get).text.endswith(f"will tolerate {text}")
