"""Clones of data directories that run on other machines, and nodes that move to other machines.

A clone's settings have staging's addresses for `all` founders, for the `cloned` nodes, for its
`own` node, or for `none`.
"""

from copy import deepcopy
from dataclasses import replace
from typing import TYPE_CHECKING

from broker.config import Config
from broker.server.engine import Engine
from tests.simulation.node import SimNode
from tests.simulation.repair.faults import REPAIR
from tests.simulation.repair.node import RepairNode
from tests.simulation.schedule import FaultCatalog, between, one_of
from tests.simulation.violation import Violation

if TYPE_CHECKING:
    from tests.simulation.repair.scenario import RepairScenario

STAGING = "staging"
SCRIPTED: FaultCatalog[RepairScenario] = FaultCatalog()
"""Faults that are never drawn, because combined with others they can require an operator."""


class Clone(SimNode):
    """Process on a copy of a node's disk. It shares the network faults of that node."""

    def __init__(self, scene: RepairScenario, original: RepairNode, config: Config) -> None:
        super().__init__(scene.world, scene.network, config, scene.clones)
        charter = original.directory.charter
        self.host, self.disk = STAGING, deepcopy(original.disk)
        self._cluster_id, self.incarnation = charter.cluster, charter.incarnation
        self._first_nodes = charter.first_nodes(config)
        self.boots = 1000 * int(scene.world.now)
        self.others, self.is_separate = scene.nodes, False

    def _route(self, target: str) -> SimNode | None:
        node = super()._route(target)
        # The address of a node that had not connected yet cannot be removed from the node list.
        record = self.engine._cluster.members.get(target)
        if self.is_separate and isinstance(node, RepairNode) and record.disk:
            raise Violation("staging does not dial production", f"{self.name} dials {target}")
        return node


def _with_host(config: Config, names: list[str], host: str) -> Config:
    peers = (replace(p, host=host) if p.id in names else p for p in config.cluster_nodes)
    return replace(config, cluster_nodes=tuple(peers))


@REPAIR.kind(
    30_000,
    count=one_of(1, 2, 3, 6),
    edited=one_of("all", "all", "none"),
    age_ms=one_of(0, 3_000),
    for_ms=between(4_000, 15_000),
)
def clone(scene: RepairScenario, count: int, edited: str, age_ms: float, for_ms: float) -> bool:
    """Copy the first `count` disks, start the copies after `age_ms`, and restart them halfway."""
    if scene.clones or not scene.operator.is_cluster_healthy():
        return False
    names = [name for name, node in scene.nodes.items() if not node.gone][:count]
    everyone = list(scene.nodes)
    for node in scene.nodes.values():
        node.others = scene.clones
    for name in names:
        node = scene.nodes[name]
        moved = {"all": everyone, "cloned": names, "own": [name], "none": []}[edited]
        config = replace(_with_host(node.config, moved, STAGING), advertise_host=STAGING)
        copy = scene.clones[name] = Clone(scene, node, config)
        present = [each for each in config.cluster_nodes if not scene.nodes[each.id].gone]
        copy.is_separate = edited == "all" and len(present) > 1
        scene.world.after(age_ms, copy.start)
        if edited == "all":
            scene.world.after(age_ms + for_ms / 2, lambda copy=copy: copy.crash_for(100))

    def end() -> None:
        for name, copy in scene.clones.items():
            scene.nodes[name].seen["serving clones"] += bool(copy.engine and copy.engine.serving())
            copy.crash()
        scene.clones.clear()

    scene.world.after(age_ms + for_ms, end)
    return True


@SCRIPTED.kind(0)
def move(scene: RepairScenario, names: list[str], host: str) -> None:
    """Restart nodes on another host, with the entries of all of them edited in their settings."""
    for name in names:
        node = scene.nodes[name]
        node.crash_for(100)
        node.host, node.config = host, _with_host(node.config, names, host)


def check_unaffected(name: str, engine: Engine) -> None:
    """Check that a production node neither lists, dials nor advertises an address of staging."""
    cluster = engine._cluster
    addresses = [node.host for node in cluster.members]
    addresses += [each for peer in cluster.peers.values() for each in (peer.host, peer.address)]
    if any(each.startswith(STAGING) for each in addresses):
        raise Violation("production ignores clones", f"{name} has {addresses}")
