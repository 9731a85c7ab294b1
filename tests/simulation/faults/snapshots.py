"""Faults that trigger or interrupt snapshot transfers: long outages and targeted crashes.

With low log retention limits (`setting.py`), a node that was down needs a snapshot to catch up.
"""

from collections.abc import Callable, Iterator
from typing import TYPE_CHECKING

from tests.simulation.faults.catalogue import CLUSTER
from tests.simulation.schedule import a_node, between

if TYPE_CHECKING:
    from tests.simulation.scenario import Scenario

LOOK_MS = 20.0


@CLUSTER.kind(12_000, node=a_node, down_ms=between(3_000, 12_000))
def long_absence(scene: Scenario, node: str, down_ms: float) -> bool:
    """Stop a node for long enough that its peers compact the entries it is missing."""
    return scene.nodes[node].crash_for(down_ms)


@CLUSTER.kind(5_000, down_ms=between(10, 3_000), later_ms=between(0, 500))
def crash_receiver(scene: Scenario, down_ms: float, later_ms: float) -> bool:
    """Crash the next node that receives a snapshot. The parts already on disk are kept."""

    def victim() -> str:
        return next((name for name, givers in _transfers(scene) if givers), "")

    _watch(scene, "crash_receiver", victim, down_ms, later_ms)
    return False


@CLUSTER.kind(5_000, down_ms=between(10, 3_000), later_ms=between(0, 500))
def crash_giver(scene: Scenario, down_ms: float, later_ms: float) -> bool:
    """Crash the next leader that sends a snapshot, so that a new leader offers its own."""

    def victim() -> str:
        return next((givers[0] for _, givers in _transfers(scene) if givers), "")

    _watch(scene, "crash_giver", victim, down_ms, later_ms)
    return False


@CLUSTER.kind(5_000, node=a_node, down_ms=between(10, 1_000))
def crash_at_install(scene: Scenario, node: str, down_ms: float) -> bool:
    """Crash a node during its next snapshot installation, which must be atomic."""
    scene.nodes[node].dies_installing_ms = down_ms
    return False  # counted when the fault actually fires


def _transfers(scene: Scenario) -> Iterator[tuple[str, list[str]]]:
    """Yield the name of each running node with the nodes it is receiving snapshots from."""
    for name, node in scene.nodes.items():
        if node.engine is not None:
            shards = node.engine.shards.values()
            yield name, [shard.receiving for shard in shards if shard.receiving]


def _watch(
    scene: Scenario, kind: str, victim: Callable[[], str], down_ms: float, later_ms: float
) -> None:
    """Poll until `victim` returns a node to crash or the recovery phase starts."""
    if scene.peace:
        return
    if name := victim():
        scene.counts[kind] += 1
        scene.world.after(later_ms, lambda: scene.while_chaos(scene.nodes[name].crash_for, down_ms))
    else:
        scene.world.after(LOOK_MS, lambda: _watch(scene, kind, victim, down_ms, later_ms))
