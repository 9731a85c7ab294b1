"""Cluster scenario with faults of data directories, which the nodes must repair by themselves.

Even seeds have spare nodes, which stand in for absent ones after a few seconds.

Add faults to `faults.py` or `replica_faults.py`, what a process does about them to `node.py`, and
invariants to `checks.py`.
"""

from collections.abc import Callable
from dataclasses import replace
from random import Random

from broker.core.metadata.nodes import REPAIRS_MAX, NodeState
from tests.simulation.faults import CLUSTER
from tests.simulation.repair.checks import RepairChecker
from tests.simulation.repair.clones import SCRIPTED, Clone
from tests.simulation.repair.faults import REPAIR
from tests.simulation.repair.node import RepairNode
from tests.simulation.repair.operator import RepairOperator
from tests.simulation.repair.replica_faults import REPLICAS
from tests.simulation.scenario import CHECK_INTERVAL_MS, WARM_UP_MS, Outcome, Scenario
from tests.simulation.schedule import Fault
from tests.simulation.setting import Setting, draw_setting

CHAOS_MS = 40_000.0


def run(
    seed: int,
    chaos_ms: float = CHAOS_MS,
    faults: list[Fault] | None = None,
    tell: Callable[[str], None] | None = None,
) -> Outcome:
    """Simulate one seed, raising `Violation` for any kind of failure."""
    return RepairScenario(seed, chaos_ms, faults, tell).run()


def draw(seed: int, chaos_ms: float) -> list[Fault]:
    """Return the fault schedule for a seed."""
    return RepairScenario(seed, chaos_ms).faults


def _draw_setting(seed: int) -> Setting:
    """Limit the load, because repairs need long runs. With five replicas, two disks may fail."""
    setting = draw_setting(seed)
    factor = Random(f"{seed}/setting/replicas").choice([3, setting.nodes])
    if seed % 2 == 0:
        chance, factor = Random(f"{seed}/setting/spares"), 3
        setting = replace(
            setting,
            nodes=chance.choice([4, 5, 5, 6]),
            zones=chance.choice([0, 0, 3]),
            config={**setting.config, "absent_ms": chance.choice([2000, 5000])},
        )
    return replace(
        setting,
        publishes_per_s=min(setting.publishes_per_s, 3.0),
        config={**setting.config, "replication_factor": factor},
    )


class RepairScenario(Scenario):
    node = RepairNode
    changes = (*CLUSTER.kinds, *REPAIR.kinds, *REPLICAS.kinds)  # any absence can move replicas
    nodes: dict[str, RepairNode]
    checker: RepairChecker

    def __init__(
        self,
        seed: int,
        chaos_ms: float = CHAOS_MS,
        faults: list[Fault] | None = None,
        tell: Callable[[str], None] | None = None,
    ) -> None:
        super().__init__(seed, chaos_ms, faults, tell, _draw_setting(seed))
        self.operator = RepairOperator(self)
        self.clones: dict[str, Clone] = {}
        self._is_founded = False
        self._settled_size = len(self.nodes)  #: a new member adds no safety until its change ends
        self.world.after(CHECK_INTERVAL_MS, self._track_repairs)

    def _new_checker(self) -> RepairChecker:
        return RepairChecker(self.nodes, self.history)

    def _draw(self, seed: int) -> list[Fault]:
        """Thin out the cluster faults, under all of which few repairs would even begin."""
        chance = self.world.random_stream("repair/faults")
        share = chance.choice([0.1, 0.3, 0.6])
        faults = [fault for fault in super()._draw(seed) if chance.random() < share]
        end_ms = WARM_UP_MS + self.chaos_ms
        faults += REPAIR.draw(seed, self.place, WARM_UP_MS, end_ms)
        always = ["outstay"] if "absent_ms" in self.setting.config else []
        faults += REPLICAS.draw(seed, self.place, WARM_UP_MS, end_ms, always)
        return sorted(faults, key=lambda fault: (fault.at_ms, fault.kind))

    def _do(self, fault: Fault) -> bool:
        catalogs = REPAIR, REPLICAS, SCRIPTED, CLUSTER
        catalog = next(each for each in catalogs if fault.kind in each.kinds)
        return catalog.strike(self, fault)

    # --- limits of the faults -------------------------------------------------------------

    def node_at(self, place: int) -> RepairNode:
        nodes = [node for node in self.nodes.values() if not node.gone]
        return nodes[place % len(nodes)]

    def is_listed(self, node: RepairNode) -> bool:
        """Return whether the cluster knows a node's disk. Only an operator may discard others."""
        return self.checker.members.get(node.name).has_had(node.disk.disk_id)

    def may_lose(self, node: RepairNode) -> bool:
        """Return whether a fault may destroy a node's data now."""
        return self._is_founded and not node.gone and self.tolerates(node)

    def tolerates(self, *victims: RepairNode, removals: int = 0, factor: int = 0) -> bool:
        """Return whether the lost disks would be a minority of all present and future voters."""
        lost = {*victims, *(node for node in self.nodes.values() if node.wiped and not node.gone)}
        members = self.checker.members
        staying = len(members.in_state(NodeState.MEMBER)) - removals - self.operator.is_removing
        sizes = [len(voters) for _, voters in self.checker.voter_sets()]
        sizes += filter(None, (factor, self.operator.requested_factor, self.checker.factor))
        return 2 * len(lost) < min([staying, self._settled_size, *sizes])

    def _track_repairs(self) -> None:
        """Count a node as whole once it reports that, and stop one that was removed meanwhile."""
        self.world.after(CHECK_INTERVAL_MS, self._track_repairs)
        members = self.checker.members
        if members.version and members.is_settled():
            self._settled_size = len(members.in_state(NodeState.MEMBER))
        if not self._is_founded and self.checker.books[0].machine.features:
            self._is_founded = self.operator.is_cluster_healthy()
        for node in self.nodes.values():
            record = members.get(node.name)
            if record and len(record.repaired_ms) >= REPAIRS_MAX and node.directory:
                # Only the daily limit calls for an operator.
                node.directory.is_requested |= bool(node.startup) or node.directory.awaits_rebuild
            if not node.wiped or node.gone or record is None:
                continue
            if record.state is NodeState.REMOVED:
                node.gone = True
                node.crash()
            elif node.engine and members.is_settled() and record.disk == node.disk.disk_id:
                node.wiped = (
                    bool(node.volume)
                    or node.directory.is_old_copy
                    or not node.engine.readiness()[0]
                )

    # --- recovery phase -------------------------------------------------------------------

    def _pending_work(self) -> list[str]:
        starting = [
            f"{node.name} is starting ({node.last_response})"
            for node in self.nodes.values()
            if node.engine is None and not node.gone
        ]
        return starting or self.checker.missing_redundancy() + super()._pending_work()

    def outcome(self) -> Outcome:
        outcome = super().outcome()
        seen = sum((node.seen for node in self.nodes.values()), self.checker.seen)
        seen["rejected messages"] = len(self.history.rejected)
        return replace(outcome, seen={**outcome.seen, **seen})
