"""Faults that change where the replicas belong: new factors, new nodes and long absences."""

from collections.abc import Callable
from typing import TYPE_CHECKING

from tests.simulation import network
from tests.simulation.repair.faults import POLL_MS
from tests.simulation.repair.node import RepairNode
from tests.simulation.schedule import FaultCatalog, between, one_of

if TYPE_CHECKING:
    from tests.simulation.repair.scenario import RepairScenario

REPLICAS: FaultCatalog[RepairScenario] = FaultCatalog()
WAYS = one_of("crashed", "crashed", "cut off", "full", "wiped")
AWAY_MS = between(1_000, 20_000)
LATER_MS = one_of(0, 0, 300, 600, 3_000)


@REPLICAS.kind(10_000, factor=one_of(3, 3, 4, 5, 5))
def set_replicas(scene: RepairScenario, factor: int) -> bool:
    """Run `raftmq cluster replicas`. The cluster may reject the request."""
    return scene.operator.set_replicas(factor)


@REPLICAS.kind(30_000)
def join_promoted(scene: RepairScenario) -> bool:
    """Add a node that the cluster must promote by itself."""
    return scene.operator.join(promote=True)


@REPLICAS.kind(20_000, place=one_of(*range(6)), way=WAYS, for_ms=AWAY_MS)
def outstay(scene: RepairScenario, place: int, way: str, for_ms: float) -> bool:
    """Keep a node away, usually for longer than the `absent_ms` of a cluster with spares."""
    return _take_away(scene, scene.node_at(place), way, for_ms)


@REPLICAS.kind(20_000, later_ms=LATER_MS, way=WAYS, for_ms=AWAY_MS)
def lose_spare(scene: RepairScenario, later_ms: float, way: str, for_ms: float) -> bool:
    """Take the next spare away, `later_ms` after it was found copying a shard."""

    def copying() -> set[str]:
        rows = scene.checker.members.stand_ins
        return {spare for number, _, spare in rows if spare not in scene.checker.voters(number)}

    _take_next(scene, "lose_spare", copying, later_ms, way, for_ms)
    return False


@REPLICAS.kind(20_000, later_ms=LATER_MS, way=WAYS, for_ms=AWAY_MS)
def lose_returning(scene: RepairScenario, later_ms: float, way: str, for_ms: float) -> bool:
    """Take a node away again, `later_ms` after its replicas began to move back."""
    replaced: set[str] = set()

    def returning() -> set[str]:
        absent = {name for _, name, _ in scene.checker.members.stand_ins}
        replaced.update(absent)
        return {name for name in replaced - absent if scene.nodes[name].engine}

    _take_next(scene, "lose_returning", returning, later_ms, way, for_ms)
    return False


def _take_next(
    scene: RepairScenario,
    kind: str,
    find: Callable[[], set[str]],
    later_ms: float,
    way: str,
    for_ms: float,
) -> None:
    def take(name: str) -> None:
        scene.counts[kind] += _take_away(scene, scene.nodes[name], way, for_ms)

    def poll() -> None:
        if names := find():
            scene.world.after(later_ms, lambda: scene.while_chaos(take, min(names)))
        else:
            scene.world.after(POLL_MS, lambda: scene.while_chaos(poll))

    poll()


def _take_away(scene: RepairScenario, node: RepairNode, way: str, for_ms: float) -> bool:
    scene.world.note(f"{node.name} is {way} for {for_ms:g} ms")
    if way == "cut off":
        scene.network.block(network.between([node.name], scene.nodes), for_ms)
    elif way == "full":
        node.fill_disk(0.6)
        scene.world.after(for_ms, lambda: node.fill_disk(0))
    elif way == "wiped" and scene.may_lose(node):
        node.lose_disk()
        scene.world.after(for_ms, node.restart)
    else:
        return node.crash_for(for_ms)
    return True
