"""Faults that target caches.

They close, kill or partition clients, isolate leaders, and lose responses during a leader change.
"""

from typing import TYPE_CHECKING

from broker.config import raft_id
from tests.simulation.network import between as links_between
from tests.simulation.schedule import FaultCatalog, a_client, a_node, between, one_of

if TYPE_CHECKING:
    from tests.simulation.cache.scenario import CacheScenario

CACHE: FaultCatalog[CacheScenario] = FaultCatalog()
LOOK_MS = 5.0
PLACES = one_of(*range(6))
"""Selector for one of the shards that store cache keys."""


@CACHE.kind(6_000, client=a_client)
def close_client(scene: CacheScenario, client: str) -> bool:
    """Close a client gracefully, so that it returns the keys it owns."""
    found = scene.cachers.get(client)
    return found is not None and found.close()


@CACHE.kind(3_000)
def kill_owner(scene: CacheScenario) -> bool:
    """Kill the next client that has an in-memory change not yet written back."""
    if scene.peace:
        return False
    for client in scene.cachers.values():
        if any(table.changed for table in client.core.cache.tables.values()):
            scene.counts["kill_owner"] += 1
            client.kill()
            return False
    scene.world.after(LOOK_MS, lambda: kill_owner(scene))
    return False  # counted when the fault actually fires


@CACHE.kind(4_000, client=a_client, for_ms=between(100, 6_000))
def strand(scene: CacheScenario, client: str, for_ms: float) -> None:
    """Cut a client off from all nodes. It keeps reading its copies and its session may expire."""
    scene.network.block(links_between([client], scene.nodes), for_ms)


@CACHE.kind(5_000, place=PLACES, for_ms=between(200, 4_000))
def isolate(scene: CacheScenario, place: int, for_ms: float) -> bool:
    """Partition a leader from the other nodes while clients can still reach it."""
    leader = scene.notes.leader(place)
    if leader is not None:
        others = [name for name in scene.nodes if name != leader[0]]
        scene.network.block(links_between([leader[0]], others), for_ms)
    return leader is not None


@CACHE.kind(4_000, place=PLACES, node=a_node)
def upheaval(scene: CacheScenario, place: int, node: str) -> bool:
    """Transfer a shard's leadership and disconnect all cache clients, losing pending responses."""
    leader = scene.notes.leader(place)
    if leader is None or leader[0] == node:
        return False
    name, number = leader
    scene.nodes[name].take(
        lambda engine: (
            engine.shards[number].raft.transfer_leader(raft_id(node))
            if number in engine.shards
            else None
        )
    )
    for client in scene.cachers.values():
        client.unplug()
    return True
