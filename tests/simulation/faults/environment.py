"""Faults in a node's environment: its disk and its clock."""

from typing import TYPE_CHECKING

from tests.simulation.faults.catalogue import CLUSTER
from tests.simulation.schedule import a_node, between, one_of

if TYPE_CHECKING:
    from tests.simulation.scenario import Scenario

RESERVES = one_of(0.3, 0.6, 0.9, 1.000004, 1.5)


@CLUSTER.kind(8_000, node=a_node, write_ms=one_of(10.0, 50.0, 400.0), for_ms=between(500, 8_000))
def slow_disk(scene: Scenario, node: str, write_ms: float, for_ms: float) -> None:
    """Make each write on a node take up to `write_ms`."""
    scene.nodes[node].slow_disk(write_ms, for_ms)


@CLUSTER.kind(30_000, write_ms=one_of(20.0, 300.0, 3000.0), for_ms=between(2_000, 10_000))
def slow_disks(scene: Scenario, write_ms: float, for_ms: float) -> None:
    """Slow down the disks of all nodes, as if they shared storage."""
    for node in scene.nodes.values():
        node.slow_disk(write_ms, for_ms)


@CLUSTER.kind(15_000, node=a_node, for_ms=between(1_000, 8_000))
def stalled_disk(scene: Scenario, node: str, for_ms: float) -> None:
    """Make one write hang. This blocks the node unless it writes in a background thread."""
    scene.nodes[node].stall_disk(for_ms)


@CLUSTER.kind(20_000, node=a_node, reserves=RESERVES, for_ms=between(500, 20_000))
def full_disk(scene: Scenario, node: str, reserves: float, for_ms: float) -> None:
    """Fill the disk externally, so that the node stands aside or, if needed, rejects data."""
    scene.nodes[node].fill_disk(reserves)
    scene.world.after(for_ms, lambda: scene.nodes[node].fill_disk(0))


@CLUSTER.kind(30_000, reserves=RESERVES, for_ms=between(500, 5_000))
def full_disks(scene: Scenario, reserves: float, for_ms: float) -> None:
    """Fill all disks, so that the cluster rejects data and reclaims space early."""
    for node in scene.nodes:
        full_disk(scene, node, reserves, for_ms)


@CLUSTER.kind(8_000, node=a_node, skew_ms=one_of(-60_000, 0, 60_000))
def clock_jump(scene: Scenario, node: str, skew_ms: int) -> None:
    """Set a node's wall clock forward or back."""
    scene.nodes[node].clock_skew_ms = skew_ms
