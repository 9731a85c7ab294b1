"""Tests that a node stops with instructions instead of running beside an unsupported version."""

import pytest

from broker.client import Client
from tests.support.cluster import READY_S
from tests.upgrade.earlier import FIRST, FOURTH, SECOND, V0_2, check_out
from tests.upgrade.rolling import cluster, finalize, replace, upgrade_stopped

pytestmark = [pytest.mark.slow, pytest.mark.timeout(300)]
__all__ = ["cluster"]


def publish(cluster):
    """Publish a message, and return the number of messages in its queue."""
    with Client(cluster.url) as client:
        client.declare_queue("q")
        client.publish(b"kept", "", "q")
        return len(client.browse("q").messages)


def rejected_start(cluster, id, *, is_earlier=False):
    """Restart a node with the other version, and return its exit code and output."""
    node = cluster.node(id)
    assert cluster.terminate(node) == 0
    (cluster.earlier.add if is_earlier else cluster.earlier.remove)(id)
    before = len(node.log())
    cluster.restart(node)
    code, output = node.process.wait(READY_S), node.log()[before:]
    assert "Traceback" not in output
    return code, output


@pytest.mark.parametrize(
    "release", [FIRST, *(pytest.param(each, marks=pytest.mark.long) for each in (SECOND, FOURTH))]
)
def test_older_cluster_skips_a_release_only_with_all_nodes_stopped(cluster):
    assert publish(cluster) == 1
    code, output = rejected_start(cluster, "n1")
    assert code == 2 and "upgrade all nodes to 0.2.0 first" in output
    cluster.earlier.add("n1")
    cluster.restart("n1")
    cluster.wait_ready()
    assert publish(cluster) == 2
    upgrade_stopped(cluster)
    assert publish(cluster) == 3


@pytest.mark.parametrize("release", [FIRST])
def test_older_node_that_missed_the_upgrade_stops_until_it_is_upgraded(cluster):
    assert publish(cluster) == 1
    for node in cluster.nodes:
        cluster.kill(node)
    cluster.earlier = {"n3"}
    for id in ("n1", "n2"):
        cluster.restart(id)
    cluster.wait_ready()
    assert publish(cluster) == 2
    late = cluster.node("n3")
    cluster.restart(late)
    late.process.wait(READY_S)
    assert "install the version of the other nodes" in late.log()
    cluster.earlier.clear()
    cluster.restart(late)
    cluster.wait_ready()
    cluster.kill("n1")
    assert publish(cluster) == 3


@pytest.mark.parametrize("release", [FOURTH])
def test_unfinalized_older_upgrade_must_be_finalized_first(cluster, tmp_path):
    assert publish(cluster) == 1
    step = check_out(tmp_path / "step", V0_2)
    cluster.settings["RAFTMQ_HOLD_UPGRADES"] = "true"
    for node in cluster.nodes:
        replace(cluster, node.id, kill=False, code=step)
    code, output = rejected_start(cluster, "n1")
    assert code == 2 and "raftmq cluster finalize" in output
    cluster.earlier.add("n1")
    cluster.restart("n1")
    finalize(cluster, tmp_path)
    assert publish(cluster) == 2
    replace(cluster, "n1", kill=False)
    assert publish(cluster) == 3


@pytest.mark.parametrize("release", [V0_2])
def test_node_that_is_downgraded_too_late_stops_and_keeps_its_data(cluster, tmp_path):
    upgrade_stopped(cluster)
    finalize(cluster, tmp_path)
    assert publish(cluster) == 1
    _, output = rejected_start(cluster, "n1", is_earlier=True)
    assert "run the version that wrote it" in output or "install the version of the other" in output
    cluster.earlier.clear()
    cluster.restart("n1")
    cluster.wait_ready()
    cluster.kill("n2")
    assert publish(cluster) == 2
