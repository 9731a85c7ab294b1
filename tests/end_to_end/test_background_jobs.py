"""Tests of real nodes whose background work raises an unexpected error."""

from __future__ import annotations

import pytest
from click.testing import CliRunner

from broker.cli import cli
from broker.client import Client
from tests.support.cluster import Cluster, eventually
from tests.support.receiver import Receiver

pytestmark = pytest.mark.slow


def faulty_cluster(folder, fault, **settings):
    """Return a cluster of one node, which runs the code in `fault` before it starts."""

    class FaultyCluster(Cluster):
        def arguments(self, node):
            python, *words = super().arguments(node)
            program = f"{fault}\nfrom raftmq.cli import main\nmain()"
            return [python, "-c", program, *words[words.index("node") :]]

    return FaultyCluster(folder, nodes=1, settings=settings)


def test_failed_webhook_monitor_raises_a_warning_and_the_node_keeps_serving(tmp_path):
    fault = "import sys; sys.modules['broker.server.webhooks.monitor'] = None"
    with faulty_cluster(tmp_path, fault) as cluster, Receiver() as receiver:
        cluster.wait_ready()
        node, url = cluster.nodes[0], ["--url", cluster.url]
        assert node.metric("raftmq_failed_background_jobs") == 0
        assert CliRunner().invoke(cli, ["webhook", "set", *url], input=receiver.url).exit_code == 0

        eventually(lambda: node.metric("raftmq_failed_background_jobs"), 30, "the failure")

        assert "raftmq-webhook failed: ModuleNotFoundError" in node.log()
        assert "raftmq-webhook failed" in CliRunner().invoke(cli, ["doctor", *url]).output
        assert cluster.terminate(node) == 0


def test_error_in_a_tick_stops_the_node_instead_of_its_timer(tmp_path):
    fault = "from broker.server.node import ResidentMemory; del ResidentMemory.limit"
    with faulty_cluster(tmp_path, fault) as cluster:
        node = cluster.nodes[0]
        assert node.process.wait(60) == 1
        assert "stopping because of an internal error" in node.log()


FIRST_CHECK_FAILS = """
from broker.server import password_checks
def fail_once(*_, verify=password_checks.verify_password):
    password_checks.verify_password = verify
    raise MemoryError
password_checks.verify_password = fail_once
"""


def test_login_succeeds_after_an_error_in_its_password_check(tmp_path):
    password = "a-long-enough-password"
    with faulty_cluster(tmp_path, FIRST_CHECK_FAILS, RAFTMQ_ADMIN_PASSWORD=password) as cluster:
        cluster.wait_ready()
        node = cluster.nodes[0]
        with Client(f"raftmq://admin:{password}@{node.address}//") as client:
            client.open()
        assert "raftmq-password failed: MemoryError" in node.log()
        assert "wrong password" not in node.log()
