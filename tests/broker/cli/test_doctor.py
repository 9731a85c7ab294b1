"""Tests for how `raftmq doctor` evaluates a cluster's clocks, versions and members."""

from msgspec.structs import replace

from broker.cli.commands.doctor import DoctorReport, describe, pairs_of
from broker.health import DoctorMeasurements, NodePair, run_health_checks
from broker.wire.status import NodeStatus, PeerStatus
from tests.broker.health.samples import HEALTHY
from tests.broker.three_nodes import ThreeNodes


def node(name: str, **ahead_ms: int) -> NodeStatus:
    peers = [PeerStatus(node=n, connected=True, clock_ahead_ms=a) for n, a in ahead_ms.items()]
    return replace(HEALTHY, node=name, peers=peers)


def test_round_trip_and_clock_skew_are_derived_from_both_directions() -> None:
    """The clock of n2 is 900 ms ahead of n1's; latency is 3 ms one way and 5 ms back."""
    nodes = {"n1": node("n1", n2=900 - 3), "n2": node("n2", n1=-900 - 5)}
    (pair,) = pairs_of(nodes)
    assert pair == NodePair(nodes=("n1", "n2"), round_trip_ms=8, clocks_apart_ms=901)
    assert list(pairs_of({"n1": nodes["n1"]})) == []


def test_warnings_are_printed_after_measurements() -> None:
    nodes = {name: node(name) for name in ("n1", "n2")}
    near = NodePair(nodes=("n1", "n2"), round_trip_ms=2, clocks_apart_ms=-20)
    few = run_health_checks(HEALTHY, measured=DoctorMeasurements(members=["n1", "n2"]))
    said = describe(DoctorReport(nodes=nodes, pairs=[near], write_ms=1.5, findings=few))
    assert "machine: 1.5 ms\n\nwarning: The cluster has 2 members but needs 3" in said
    assert said.endswith("See `raftmq manual operations/cluster.md#add-a-node`. [member_count]")


def test_single_node_cluster_causes_no_warning() -> None:
    few = run_health_checks(HEALTHY, measured=DoctorMeasurements(members=["n1"]))
    assert few == []
    said = describe(
        DoctorReport(nodes={"n1": node("n1")}, pairs=[], write_ms=1.5, findings=few, members=["n1"])
    )
    assert said.endswith("make backups\n\nno problems found")


def test_nodes_measure_peer_clock_offsets() -> None:
    three_nodes = ThreeNodes()
    three_nodes.run(30)
    for engine in three_nodes.engines.values():
        ahead = [max(peer.clocks_ahead_ms) for peer in engine._cluster.peers.values()]
        assert len(ahead) == 2 and all(-200 <= each <= 0 for each in ahead), ahead
