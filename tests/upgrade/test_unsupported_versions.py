"""Tests that nodes and clients of 0.4.0 get instructions, and that following them works."""

import sys

import pytest

from broker.client import Client
from tests.support.cluster import READY_S
from tests.upgrade.earlier import V0_4, V0_5, check_out
from tests.upgrade.rolling import cluster, finalize, replace

pytestmark = [pytest.mark.slow, pytest.mark.timeout(300)]
__all__ = ["cluster"]


OLD_CLIENT = """
import sys
from broker.client import Client

with Client(sys.argv[1]) as client:
    client.declare_queue("q")
    client.publish(b"kept", "", "q")
    print(len(client.browse("q").messages))
"""


@pytest.fixture
def release():
    return V0_4


def run_old_client(cluster, folder):
    with (log := folder / "client.log").open("wb") as output:
        client = cluster.run_earlier(
            [sys.executable, "-c", OLD_CLIENT, cluster.url], folder, output
        )
        return client.wait(READY_S), log.read_text()


def publish(cluster, folder):
    """Publish with the old client, and return the number of messages in the queue."""
    code, output = run_old_client(cluster, folder)
    assert code == 0, output
    return int(output.split()[-1])


def count(cluster):
    with Client(cluster.url) as client:
        return len(client.browse("q").messages)


def rejected_start(cluster, **settings):
    """Check that n1 refuses to run the current version, and return it to the earlier one."""
    node, before = cluster.node("n1"), dict(cluster.settings)
    assert cluster.terminate(node) == 0
    cluster.earlier.remove("n1")
    cluster.settings |= settings
    logged = len(node.log())
    cluster.restart(node)
    code, output = node.process.wait(READY_S), node.log()[logged:]
    assert code == 2 and "Traceback" not in output, output
    assert "upgrade all nodes to 0.5.0" in output and "stop all nodes" in output
    cluster.settings = before
    cluster.earlier.add("n1")
    cluster.restart(node)
    cluster.wait_ready()


def test_refused_node_keeps_its_data_and_cluster_upgrades_with_all_nodes_stopped(cluster, tmp_path):
    assert publish(cluster, tmp_path) == 1
    rejected_start(cluster, RAFTMQ_REPLAY_COMMANDS_MAX="1")  # any checkpoint must stay readable
    rejected_start(cluster, RAFTMQ_HOLD_UPGRADES="true")
    cluster.kill("n2")  # so that the majority needs n1
    assert publish(cluster, tmp_path) == 2

    for node in cluster.running:
        assert cluster.terminate(node) == 0
    cluster.earlier = {"n3"}  # the operator forgets one node
    for id in ("n1", "n2"):
        cluster.restart(id)
    cluster.wait_ready()
    assert count(cluster) == 2
    late = cluster.node("n3")
    cluster.restart(late)
    late.process.wait(READY_S)
    assert "install the version of the other nodes" in late.log()
    cluster.earlier.clear()
    cluster.restart(late)
    cluster.wait_ready()
    cluster.kill("n1")
    assert count(cluster) == 2

    code, output = run_old_client(cluster, tmp_path)
    assert code == 1 and "install RaftMQ 0.5.0 or later" in output
    assert count(cluster) == 2


@pytest.mark.long
def test_cluster_upgrades_through_the_release_in_between(cluster, tmp_path):
    step = check_out(tmp_path / "step", V0_5)
    for published, node in enumerate(cluster.nodes, 1):
        replace(cluster, node.id, kill=False, code=step)
        assert publish(cluster, tmp_path) == published
    finalize(cluster, tmp_path)
    for node in cluster.nodes:
        replace(cluster, node.id, kill=False)
        assert count(cluster) == 3
