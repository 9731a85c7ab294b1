"""Tests of real nodes whose background work raises an unexpected error."""

import pytest

from tests.support.cluster import Cluster

pytestmark = pytest.mark.slow


def faulty_cluster(folder, fault):
    """Return a cluster of one node, which runs the code in `fault` before it starts."""

    class FaultyCluster(Cluster):
        def arguments(self, node):
            python, *words = super().arguments(node)
            program = f"{fault}\nfrom raftmq.cli import main\nmain()"
            return [python, "-c", program, *words[words.index("node") :]]

    return FaultyCluster(folder, nodes=1)


def test_error_in_a_tick_stops_the_node_instead_of_its_timer(tmp_path):
    fault = "from broker.server.node import ResidentMemory; del ResidentMemory.limit"
    with faulty_cluster(tmp_path, fault) as cluster:
        node = cluster.nodes[0]
        assert node.process.wait(60) == 1
        assert "stopping because of an internal error" in node.log()
