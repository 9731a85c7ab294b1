"""Faults of data directories. Those that destroy data ask `scene.may_lose` first."""

from collections.abc import Callable
from copy import deepcopy
from typing import TYPE_CHECKING

import msgspec

from broker.core.cluster import write_counts
from broker.core.cluster.members.data_state import DataState, DataVerdict
from broker.wire.peers import Cause
from tests.simulation import network
from tests.simulation.faults.membership import PLACES
from tests.simulation.repair.node import RepairNode
from tests.simulation.scenario import PUBLISHERS
from tests.simulation.schedule import FaultCatalog, a_shard, between, one_of

if TYPE_CHECKING:
    from tests.simulation.repair.scenario import RepairScenario

REPAIR: FaultCatalog[RepairScenario] = FaultCatalog()
DOWN_MS = between(10, 2_000)
POLL_MS = 50.0


@REPAIR.kind(20_000, place=PLACES, down_ms=DOWN_MS)
def wipe(scene: RepairScenario, place: int, down_ms: float) -> bool:
    """Restart a node with an empty disk."""
    return _wipe(scene, scene.node_at(place), down_ms)


@REPAIR.kind(25_000, place=PLACES, for_ms=between(5_500, 8_000))
def wipe_isolated(scene: RepairScenario, place: int, for_ms: float) -> bool:
    """Wipe a founder and cut it off for so long that it begins a cluster alone."""
    node = scene.node_at(place)
    if not node.founds or not _wipe(scene, node, 10):
        return False
    scene.network.block(network.between([node.name], scene.nodes), for_ms)
    return True


@REPAIR.kind(25_000, later_ms=between(0, 1_000), down_ms=DOWN_MS)
def wipe_again(scene: RepairScenario, later_ms: float, down_ms: float) -> bool:
    """Wipe the next node that is being rebuilt."""
    _during_rebuild(scene, "wipe_again", later_ms, lambda node: _wipe(scene, node, down_ms))
    return False


@REPAIR.kind(15_000, shard=a_shard, later_ms=between(0, 1_000), down_ms=DOWN_MS)
def crash_rebuilder(scene: RepairScenario, shard: int, later_ms: float, down_ms: float) -> bool:
    """Crash the leader of a shard during the next rebuild."""

    def crash(_: RepairNode) -> bool:
        running = [node for node in scene.nodes.values() if node.engine is not None]
        return any(
            node.crash_for(down_ms) for node in running if node.engine._cluster.led_shard(shard)
        )

    _during_rebuild(scene, "crash_rebuilder", later_ms, crash)
    return False


@REPAIR.kind(12_000, place=PLACES, down_ms=DOWN_MS)
def old_disk(scene: RepairScenario, place: int, down_ms: float) -> bool:
    """Restart a node with a directory that it had before, whether or not that was replaced."""
    found = [(node, each) for node in scene.nodes.values() for each in node.unmounted]
    if not found:
        return False
    node, directory = found[place % len(found)]
    if not scene.may_lose(node):
        return False
    node.wiped = True
    node.mount(directory)
    scene.world.after(down_ms, node.restart)
    return True


@REPAIR.kind(20_000, place=PLACES, late_ms=between(100, 12_000), is_isolated=one_of(False, True))
def late_mount(scene: RepairScenario, place: int, late_ms: float, is_isolated: bool) -> bool:
    """Restart a node without its volume, which is mounted whatever the node is doing by then."""
    node = scene.node_at(place)
    volume = node.directory
    if volume is None or not scene.is_listed(node) or not _wipe(scene, node, 10):
        return False
    if is_isolated:
        scene.network.block(network.between([node.name], scene.nodes), late_ms + 1000)

    def mount() -> None:
        # The mount hides a rebuilt store, so that a crash would lose it.
        if volume in node.unmounted and scene.may_lose(node):
            node.wiped, node.volume = True, volume

    scene.world.after(late_ms, mount)
    return True


@REPAIR.kind(60_000, late_ms=between(1_000, 9_000))
def late_mounts(scene: RepairScenario, late_ms: float) -> bool:
    """Restart all nodes with `--no-new-cluster` and without their volumes."""
    nodes = [node for node in scene.nodes.values() if not node.gone]
    if not all(node.directory and not node.wiped and scene.may_lose(node) for node in nodes):
        return False
    volumes = {node: node.directory for node in nodes}

    def mount() -> None:
        for node, volume in volumes.items():
            node.volume, node.no_new_cluster = volume, False

    for node in nodes:
        node.no_new_cluster = True
        node.lose_disk()
        scene.world.after(10, node.restart)
    scene.world.after(late_ms, mount)
    return True


@REPAIR.kind(40_000, place=PLACES, keeps_disk=one_of(False, True))
def remove_and_add(scene: RepairScenario, place: int, keeps_disk: bool) -> bool:
    """Remove a member and add its name again, with its old directory or an empty one."""
    return scene.operator.remove_and_add(place, keeps_disk=keeps_disk)


@REPAIR.kind(25_000, place=PLACES)
def fatal_damage(scene: RepairScenario, place: int) -> bool:
    """Damage a record that a node needs, whether it is running or not."""
    node = scene.node_at(place)
    if node.directory is None or not scene.is_listed(node) or not scene.may_lose(node):
        return False
    node.wiped, node.directory.unusable = True, Cause.DAMAGED
    if node.engine is not None:
        node.stop_for_rebuild(DataVerdict(DataState.DAMAGED))
    return True


@REPAIR.kind(30_000, place=PLACES)
def scrubbed_damage(scene: RepairScenario, place: int) -> bool:
    """Damage an unused record. It is up to the cluster when it can do without the node."""
    directory = scene.node_at(place).directory
    if directory is not None:
        directory.has_damaged_record = True
    return directory is not None


@REPAIR.kind(30_000, place=PLACES)
def request_rebuild(scene: RepairScenario, place: int) -> bool:
    """Run `raftmq node rebuild`, regardless of the state of the other nodes."""
    directory = scene.node_at(place).directory
    if directory is not None:
        directory.is_requested = True
    return directory is not None


@REPAIR.kind(15_000, place=PLACES, age_ms=between(100, 6_000), down_ms=DOWN_MS)
def roll_back(scene: RepairScenario, place: int, age_ms: float, down_ms: float) -> bool:
    """Copy a disk, and restart its node from the copy once all peers have stored a later count."""
    node = scene.node_at(place)
    original, copy = node.directory, deepcopy(node.directory)

    def restore() -> None:
        if copy is None or node.directory is not original:
            return
        peers = [each for each in scene.nodes.values() if each is not node and not each.gone]
        known = min(_stored_count(peer, copy.store.disk_id) for peer in peers)
        if known <= copy.store.write_count or not scene.may_lose(node):
            scene.world.after(POLL_MS, lambda: scene.while_chaos(restore))
            return
        scene.counts["roll_back"] += 1
        node.wiped = copy.is_old_copy = True
        node.mount(copy)
        scene.world.after(down_ms, node.restart)

    scene.world.after(age_ms, lambda: scene.while_chaos(restore))
    return False


@REPAIR.kind(
    30_000,
    place=PLACES,
    reserve=one_of(1_000, 3_000),
    reserves=one_of(2, 4, 8),
    backlog=one_of(0, 100, 600),
    for_ms=between(5_000, 40_000),
)
def small_disk(
    scene: RepairScenario, place: int, reserve: int, reserves: int, backlog: int, for_ms: float
) -> bool:
    """Shrink a disk and publish a burst of messages, so that the node's own data fills it."""
    node, client = scene.node_at(place), scene.clients[PUBLISHERS[0]]

    def publish() -> None:
        for _ in range(backlog if client.may_publish else 0):
            client.publish(scene.queues[0])

    node.fill_disk(reserves, reserve)
    scene.world.after(1000, lambda: scene.while_chaos(publish))
    scene.world.after(for_ms, lambda: node.fill_disk(0))
    return True


@REPAIR.kind(60_000, place=PLACES, reserves=one_of(0.4, 0.9, 1.1), for_ms=between(500, 15_000))
def full_memory(scene: RepairScenario, place: int, reserves: float, for_ms: float) -> bool:
    """Let another program use most of a node's memory."""
    node = scene.node_at(place)
    node.fill_memory(reserves)
    scene.world.after(for_ms, lambda: node.fill_memory(0))
    return True


@REPAIR.kind(25_000, place=PLACES, down_ms=between(500, 8_000))
def crash_beside_full(scene: RepairScenario, place: int, down_ms: float) -> bool:
    """Wait until a node stands aside, and crash another."""

    def poll() -> None:
        running = [node for node in scene.nodes.values() if node.engine is not None]
        others = [node for node in running if not node.engine.pressure.report.is_aside]
        if others and others != running:
            scene.counts["crash_beside_full"] += others[place % len(others)].crash_for(down_ms)
        else:
            scene.world.after(POLL_MS, lambda: scene.while_chaos(poll))

    poll()
    return False


def _stored_count(peer: RepairNode, disk: bytes) -> int:
    data = peer.disk.read_meta(write_counts._KEY)
    return (
        msgspec.msgpack.decode(data, type=write_counts._Saved).by_disk.get(disk, 0) if data else 0
    )


def _wipe(scene: RepairScenario, node: RepairNode, down_ms: float) -> bool:
    if not scene.may_lose(node):
        return False
    node.lose_disk()
    scene.world.after(down_ms, node.restart)
    return True


def _during_rebuild(
    scene: RepairScenario, kind: str, later_ms: float, act: Callable[[RepairNode], bool]
) -> None:
    """Call `act` with a node that has been rebuilding for `later_ms`, and count it if it hits."""

    def rebuilding() -> list[RepairNode]:
        nodes = scene.nodes.values()
        return [node for node in nodes if node.wiped and node.engine and node.engine.is_rebuilding]

    def poll(waited_ms: float) -> None:
        nodes = rebuilding()
        if nodes and waited_ms >= later_ms and act(nodes[0]):
            scene.counts[kind] += 1
        else:
            waited_ms += POLL_MS if nodes else 0
            scene.world.after(POLL_MS, lambda: scene.while_chaos(poll, waited_ms))

    poll(0)
