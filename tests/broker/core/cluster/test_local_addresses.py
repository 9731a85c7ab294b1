"""Tests that a cluster on loopback addresses rejects nodes on other machines."""

import pytest

from tests.broker.three_nodes import ThreeNodes


def add_node(three_nodes: ThreeNodes, host: str) -> str:
    """Return the response to `raftmq cluster add n2` with the given host."""
    three_nodes.run_until(lambda: three_nodes.engines["n1"].members().settled)
    changes = three_nodes.engines["n1"].changes
    number = changes.begin("add", "n2", host, 7651)
    three_nodes.run_until(lambda: changes.poll(number) is not None)
    answer = changes.poll(number)
    assert answer is not None
    return answer.text


@pytest.mark.parametrize("host", ["127.0.0.1", "localhost", "::1"])
def test_remote_node_is_rejected_by_loopback_cluster(host: str) -> None:
    three_nodes = ThreeNodes(nodes=("n1",), host=host)
    assert "other machines cannot reach n1" in add_node(three_nodes, "192.0.2.2")
    assert add_node(three_nodes, "127.0.0.2").startswith("n2 can now join")


def test_remote_node_is_added_to_cluster_with_routable_address() -> None:
    assert add_node(ThreeNodes(nodes=("n1",), host="192.0.2.1"), "192.0.2.2").startswith(
        "n2 can now join"
    )
