"""Tests that `hold_upgrades` on one node disables new features until finalization."""

from dataclasses import replace

from broker.cluster.cluster import NOT_FINALIZED
from broker.wire.features import NEWEST, Feature
from tests.broker.three_nodes import ThreeNodes


def held_by_n2():
    """Return a cluster whose last older node has been upgraded with `hold_upgrades`."""
    cluster = ThreeNodes(older={"n2": Feature.EVEN_START})
    cluster.configs["n2"] = replace(cluster.configs["n2"], hold_upgrades=True)
    cluster.start("n2")
    cluster.older.clear()
    cluster.run(60)
    return cluster


def finalize(cluster, node):
    changes = cluster.engines[node].changes
    number = changes.begin("finalize", "", "", 0)
    cluster.run_until(lambda: changes.poll(number) is not None)
    cluster.run(10)
    return changes.poll(number)


def reasons(cluster):
    return {engine._cluster.lacks(NEWEST) for engine in cluster.engines.values()}


def test_one_node_holds_upgrade_until_finalized():
    cluster = held_by_n2()
    assert reasons(cluster) == {NOT_FINALIZED}
    assert all(engine.status().signs.awaits_finalization for engine in cluster.engines.values())
    assert finalize(cluster, "n3").code == 0
    cluster.start("n2")
    cluster.run(60)
    assert reasons(cluster) == {""}


def test_features_that_predate_feature_tracking_stay_available_during_hold():
    cluster = held_by_n2()
    held = cluster.engines["n2"]._cluster
    assert held.shard_zero.machine.features == 0
    assert held.lacks(Feature.PAUSES) == held.lacks(Feature.EVEN_START) == ""
    assert held.lacks(Feature.TASK_ENDS) == NOT_FINALIZED


def test_upgrade_cannot_be_finalized_while_node_version_is_unknown():
    cluster = ThreeNodes(without=("n3",))
    assert "node n3 has been unreachable" in finalize(cluster, "n1").text


def test_new_cluster_has_all_features_despite_hold_upgrades():
    cluster = ThreeNodes(hold_upgrades=True)
    cluster.run(60)
    for name in list(cluster.engines):
        cluster.start(name)
    cluster.run(100)
    assert reasons(cluster) == {""}


def test_new_cluster_is_held_if_node_restarts_before_all_have_connected():
    cluster = ThreeNodes(hold_upgrades=True, without=("n3",))
    cluster.run(60)
    cluster.start("n1")
    cluster.start("n3")
    cluster.run(100)
    assert reasons(cluster) == {NOT_FINALIZED}
    assert all(engine.status().signs.awaits_finalization for engine in cluster.engines.values())
    assert finalize(cluster, "n2").code == 0
    assert reasons(cluster) == {""}
