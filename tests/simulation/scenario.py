"""Base scenario: a cluster and its clients under the faults of one seed.

    start -> traffic -> scheduled faults -> in some seeds, a majority phase (majority.py)
          -> recovery phase ("peace"): no faults or new messages -> drain -> final checks

Tests call `run(seed)`.
"""

from collections import Counter
from collections.abc import Callable
from dataclasses import dataclass, field

from broker.core.metadata.machine import MetadataMachine
from broker.core.metadata.nodes import NodeState
from tests.simulation.checks import Checker
from tests.simulation.client import History, SimClient
from tests.simulation.faults import CLUSTER
from tests.simulation.majority import MajorityPhase
from tests.simulation.network import Network
from tests.simulation.node import EPOCH_MS, SimNode
from tests.simulation.operator import Operator
from tests.simulation.schedule import Fault, FaultTargets
from tests.simulation.setting import Setting, draw_setting
from tests.simulation.violation import Violation, violation_from
from tests.simulation.world import World

PUBLISHERS, CONSUMERS, BOTH = ("p1", "p2"), ("c1", "c2"), ("b1",)
CHAOS_MS = 20_000.0
WARM_UP_MS = 3_000.0
DRAIN_MS = 60_000.0
CHECK_INTERVAL_MS = 100.0
"""Interval of the periodic checks, which do not run after every loop iteration."""


@dataclass(frozen=True)
class Outcome:
    """Statistics of a completed run."""

    seed: int
    simulated_ms: float
    events: int
    published: int
    confirmed: int
    delivered: int
    faults: dict[str, int] = field(default_factory=dict)  #: faults that took effect, by kind
    seen: dict[str, int] = field(default_factory=dict)  #: counts of notable events, by name
    like: str = ""  #: description of the cluster size and load


def run(
    seed: int,
    chaos_ms: float = CHAOS_MS,
    faults: list[Fault] | None = None,
    tell: Callable[[str], None] | None = None,
) -> Outcome:
    """Simulate one seed, raising `Violation` for any kind of failure."""
    return Scenario(seed, chaos_ms, faults, tell).run()


def draw(seed: int, chaos_ms: float) -> list[Fault]:
    """Return the fault schedule for a seed."""
    return Scenario(seed, chaos_ms).faults


class Scenario:
    """Simulation of one seed. `faults` and `setting` override the generated ones."""

    client = SimClient
    node = SimNode
    changes: tuple[str, ...] = ("join", "leave", "replace")  #: faults that change the membership

    def __init__(
        self,
        seed: int,
        chaos_ms: float = CHAOS_MS,
        faults: list[Fault] | None = None,
        tell: Callable[[str], None] | None = None,
        setting: Setting | None = None,
    ) -> None:
        self.world = World(seed, tell)
        self.network = Network(self.world)
        self.setting = setting or draw_setting(seed)
        self.queues = self.setting.queues
        self.nodes: dict[str, SimNode] = {}
        for config in self.setting.configs():
            self.nodes[config.node_id] = self.node(self.world, self.network, config, self.nodes)
        self.clients: dict[str, SimClient] = {}
        self.history = History()
        self.operator = Operator(self)
        self.checker = self._new_checker()
        for node in self.nodes.values():
            node.on_turn = self.checker.check_iteration
        self.counts: Counter[str] = Counter()  #: faults that took effect, by kind
        self.chaos_ms = chaos_ms
        self.peace = False
        self.majority = MajorityPhase(self)
        self.faults = self._draw(seed) if faults is None else faults

    def _new_checker(self) -> Checker:
        return Checker(self.nodes, self.history)

    def _draw(self, seed: int) -> list[Fault]:
        return CLUSTER.draw(seed, self.place, WARM_UP_MS, WARM_UP_MS + self.chaos_ms)

    @property
    def place(self) -> FaultTargets:
        """Nodes, clients and shards that faults can target."""
        return FaultTargets(list(self.nodes), [*PUBLISHERS, *CONSUMERS, *BOTH], self.setting.shards)

    def run(self) -> Outcome:
        """Inject faults, then heal and drain the cluster. Raise `Violation` on failure."""
        try:
            self._run_phases()
        except Violation:
            raise
        except Exception as error:
            raise violation_from(error) from error
        return self.outcome()

    def outcome(self) -> Outcome:
        """Return the statistics of the run so far."""
        history = self.history
        return Outcome(
            self.world.seed,
            self.world.now,
            self.world.events,
            len(history.published),
            len(history.confirmed),
            len(history.delivered),
            dict(sorted(self.counts.items())),
            {
                "snapshots installed": sum(node.installed for node in self.nodes.values()),
                "moves to nearer nodes": sum(each.moves for each in self.clients.values()),
                "majority phases": int(bool(self.majority.broken)),
                "crashes during a snapshot installation": sum(
                    node.died_installing for node in self.nodes.values()
                ),
            },
            str(self.setting),
        )

    def required_work(self) -> list[str]:
        """Describe additional work that a healthy majority must finish; polled until empty."""
        return []

    def while_chaos(self, act: Callable[..., object], *arguments: object) -> None:
        """Run a later step of a fault, unless the recovery phase has started."""
        if not self.peace:
            act(*arguments)

    # --- phases ---------------------------------------------------------------------------

    def _run_phases(self) -> None:
        world = self.world
        for node in self.nodes.values():
            node.start()
        self.until(2000)
        self._start_clients()
        for fault in self.faults:
            world.at(fault.at_ms, lambda fault=fault: self._inject(fault))
        self.until(WARM_UP_MS + self.chaos_ms)
        self.majority.run()
        self.world.note("recovery phase")
        self.heal()
        self._await_drained()
        self._finish()

    def _start_clients(self) -> None:
        for name in PUBLISHERS:
            self._add_client(name, publishes=True)
        for name in CONSUMERS:
            self._add_client(name, consumes=True)
        for name in BOTH:
            self._add_client(name, publishes=True, consumes=True)

    def _finish(self) -> None:
        """Stop the clients and run the final checks on the drained cluster."""
        for client in self.clients.values():
            client.stopped = True
        self.checker.finish(self.queues)

    def _add_client(self, name: str, *, publishes: bool = False, consumes: bool = False) -> None:
        self.clients[name] = self.client(
            name,
            self.world,
            self.network,
            self.nodes,
            self.history,
            queues=self.queues,
            publishes_per_s=self.setting.publishes_per_s if publishes else 0.0,
            consumes=consumes,
            prefetch=self.world.random_stream(f"prefetch/{name}").choice([1, 3, 10]),
        )

    def until(self, time_ms: float) -> None:
        while self.world.now < time_ms:
            self.world.run_until(min(time_ms, self.world.now + CHECK_INTERVAL_MS))
            self.checker.step()

    def _inject(self, fault: Fault) -> None:
        if self.peace:
            return
        arguments = ", ".join(f"{key}={value}" for key, value in fault.arguments.items())
        self.world.note(f"* {fault.kind}({arguments})")
        if self._do(fault):
            self.counts[fault.kind] += 1

    def _do(self, fault: Fault) -> bool:
        return CLUSTER.strike(self, fault)

    # --- recovery phase -------------------------------------------------------------------

    def heal(self) -> None:
        """Enter the recovery phase: clear all faults and stop the random publishing."""
        self.peace = True
        self.network.heal()
        for node in self.nodes.values():
            node.repair()
        for client in self.clients.values():
            client.publishes_per_s = 0.0
            client.hold_ms = 5.0

    def synchronize_clocks(self) -> None:
        """Synchronize all wall clocks to a time that is not earlier than any entry's.

        Entry time never decreases, so a shard with a later entry would see time stop and nothing
        would become due. Entries that are in a log but not yet applied count too.
        """
        latest = [book.machine.now_ms for book in self.checker.books.values()]
        latest += [node.latest_entry_ms() for node in self.nodes.values()]
        skew = max(0, max(latest) - EPOCH_MS - int(self.world.now))
        for node in self.nodes.values():
            node.clock_skew_ms = skew

    def _await_drained(self) -> None:
        """Wait until every shard has a leader, all requests are answered and the queues are
        empty.
        """
        end = self.world.now + DRAIN_MS
        while self.world.now < end:
            self.until(self.world.now + 500)
            if not self._pending_work():
                return
        raise Violation("liveness", f"not drained after {DRAIN_MS:g} ms: {self._pending_work()}")

    def _is_forgotten(self, node: SimNode) -> bool:
        """Return whether a node was removed but has no known peer left that could notify it.

        This can happen if it lost its disk, and with it the names of nodes that joined later.
        """
        running = [each for each in self.nodes.values() if each.engine is not None]
        known = node.engine.endpoints()
        if any(each.name in known for each in running):
            return False
        lists = [each.engine.shards[0].machine[MetadataMachine].members for each in running]
        records = [members.get(node.name) for members in lists]
        return any(record and record.state is NodeState.REMOVED for record in records)

    def _pending_work(self) -> list[str]:
        unrest = [
            f"{client.name} waits for {client.core.unanswered} answers"
            for client in self.clients.values()
            if client.core.unanswered or not client.core.in_service
        ]
        if self.operator.busy:
            unrest.append(self.operator.busy)
        for node in self.nodes.values():
            if node.engine is None:
                if not node.gone:
                    unrest.append(f"{node.name} is down")
                continue
            if self._is_forgotten(node):
                continue
            status = node.engine.status()
            if not node.engine.shards[0].machine[MetadataMachine].members.is_settled():
                unrest.append(f"{node.name}: the list of nodes is not settled")
            if not status.ready:
                unrest.append(f"{node.name}: {status.reason}")
            unrest += [
                f"{node.name}: {queue.name} has {queue.ready} ready, {queue.checked_out} out"
                for queue in status.queues
                if queue.name in self.queues and (queue.ready or queue.checked_out)
            ]
        return unrest + self.checker.checkpoints.leftovers()
