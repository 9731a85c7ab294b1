"""Tests that a killed peer is detected immediately, not after the 3-second timeout."""

from broker.health import run_health_checks
from tests.broker.three_nodes import ThreeNodes


def test_status_shows_killed_peer_as_disconnected_immediately() -> None:
    three_nodes = ThreeNodes()
    three_nodes.run(20)
    seen = three_nodes.engines["n1"]
    assert all(peer.connected for peer in seen.status().peers)
    del three_nodes.engines["n2"]
    seen.peer_reset("n2")  # the kernel resets connections when a process exits
    assert [peer.node for peer in seen.status().peers if not peer.connected] == ["n2"]
    assert [each.node for each in seen.members().nodes if not each.connected] == ["n2"]
    assert any(
        "has had no contact with node n2" in each.text for each in run_health_checks(seen.status())
    )
    three_nodes.start("n2")
    three_nodes.run(20)
    assert all(peer.connected for peer in seen.status().peers)


def test_peer_is_connected_again_soon_after_transient_reset() -> None:
    three_nodes = ThreeNodes()
    three_nodes.run(20)
    three_nodes.engines["n1"].peer_reset("n2")
    three_nodes.run(20)
    assert all(peer.connected for peer in three_nodes.engines["n1"].status().peers)
