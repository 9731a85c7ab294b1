"""Scenario that runs lock clients and a fenced register against a cluster under faults.

It extends the base scenario. In the recovery phase, clocks are synchronized, all requests must
complete and all locks are released. All clients then disconnect, after which no lock state may
remain. Finally, the history that the clients observed is checked for linearizability.
"""

from collections.abc import Callable
from typing import Any

from broker.core.shard.machine import ShardMachine
from broker.services.locks.machine import LockMachine
from tests.chaos.histories.check import Verdict, check
from tests.chaos.histories.history import History
from tests.chaos.histories.recorder import Recorder
from tests.chaos.histories.register import FencedRegister
from tests.simulation.checks import Checker
from tests.simulation.locks.client import LockClient
from tests.simulation.locks.faults import LOCKS
from tests.simulation.locks.plan import draw_plan
from tests.simulation.locks.shard_model import LockShardModel
from tests.simulation.scenario import Outcome
from tests.simulation.schedule import Fault, FaultTargets
from tests.simulation.shard_model import ShardModel
from tests.simulation.timed.scenario import TimedScenario
from tests.simulation.violation import Violation

CHAOS_MS = 20_000.0
LOCKERS = ("l1", "l2", "l3", "l4", "l5")
END_MS = 40_000.0
"""Time allowed for cleanup after all clients have stopped."""
STEPS_MAX = 100_000
"""Maximum number of steps in the linearizability search for each lock."""


def run(
    seed: int,
    chaos_ms: float = CHAOS_MS,
    faults: list[Fault] | None = None,
    tell: Callable[[str], None] | None = None,
) -> Outcome:
    """Simulate one seed, raising `Violation` if an invariant fails."""
    return LocksScenario(seed, chaos_ms, faults, tell).run()


def draw(seed: int, chaos_ms: float) -> list[Fault]:
    """Return the fault schedule for a seed."""
    return LocksScenario(seed, chaos_ms).faults


class LocksChecker(Checker):
    """Checker whose shard models also check the lock invariants."""

    def __init__(self, scene: LocksScenario, *arguments: Any) -> None:
        self._scene = scene
        super().__init__(*arguments)

    def _new_model(self, number: int, its: ShardMachine) -> ShardModel:
        scene = self._scene
        return LockShardModel(
            number,
            its,
            locks=scene.plan.locks,
            ends_lease=scene.lease_ends,
            broken=scene.broken,
        )


class LocksScenario(TimedScenario):
    """Simulation of one seed at the `locks` level."""

    level = "locks"
    own_faults = LOCKS

    def __init__(self, seed: int, *arguments: Any) -> None:
        self.plan = draw_plan(seed)
        self.register = FencedRegister()
        self.recorders: list[Recorder] = []
        self.broken: dict[str, int] = {}  #: forcibly released lock -> highest affected token
        self.lockers: dict[str, LockClient] = {}
        self.cut_short = 0  #: leases ended early by a clock that exceeded its drift bound
        self.verdict: Verdict | None = None
        self._promised: dict[str, int] = {}  #: client -> session that received the final workload
        super().__init__(seed, *arguments, lease_ms=self.plan.ttls[0], wild=self.plan.wild)

    def _new_checker(self) -> Checker:
        return LocksChecker(self, self.nodes, self.history)

    @property
    def place(self) -> FaultTargets:
        return FaultTargets(list(self.nodes), [*LOCKERS, *LOCKERS, "p1", "c1"], self.setting.shards)

    def _start_clients(self) -> None:
        self._add_client("p1", publishes=True)
        self._add_client("c1", consumes=True)
        for name in LOCKERS:
            self.clients[name] = self.lockers[name] = LockClient(
                name,
                self.world,
                self.network,
                self.nodes,
                self.history,
                queues=[],
                publishes_per_s=0.0,
                consumes=False,
                plan=self.plan,
                register=self.register,
                recorders=self.recorders,
                broken=self.broken,
            )

    # --- lease checks ---------------------------------------------------------------------

    def lease_ends(self, shard: int, term: int, session: int, lease: int) -> None:
        """Check that a lease expiry, just applied for the first time, is not premature."""
        for client, recorder in self._sessions():
            if recorder.session != session:
                continue
            now, until = self.world.now, recorder.until.get(lease, 0.0)
            proposer = self.checker.leaders.get((shard, term), "")
            if proposer in self.unsound or client in self.unsound:
                # Even if the deadline has passed, a response in flight could still extend it.
                recorder.cut_short(lease, now)
                self.cut_short += now < until
            elif now < until:
                text = f"lease {lease} of {client} ends at {now:.1f}, promised until {until:.1f}"
                raise Violation("no lease ends too early", text)

    def _sessions(self) -> list[tuple[str, Recorder]]:
        return [(each.client.partition("/")[0], each) for each in self.recorders]

    # --- recovery phase -------------------------------------------------------------------

    def required_work(self) -> list[str]:
        owed = []
        for number, client in enumerate(self.lockers.values()):
            worker = client.workers[0]
            if self._promised.get(client.name) != client.sessions:
                self._promised[client.name] = client.sessions
                worker.wish = self.plan.locks[number % len(self.plan.locks)]
            if worker.wish is not None:
                owed.append(f"{client.name} has not got {worker.wish.name}")
        return owed

    def _pending_work(self) -> list[str]:
        unrest = super()._pending_work()
        return unrest + [
            f"{client.name} holds or wants locks: {client.core.locks._owner_queues}"
            for client in self.lockers.values()
            if not client.idle or len(client.core.locks)
        ]

    # --- final checks ---------------------------------------------------------------------

    def _finish(self) -> None:
        for client in self.lockers.values():
            client.stopped = True
            client.unplug()
        end = self.world.now + END_MS
        while (left := self._left()) and self.world.now < end:
            self.until(self.world.now + 500)
        if left:
            raise Violation("no state remains of lost clients", "; ".join(left))
        super()._finish()
        self._judge()

    def _left(self) -> list[str]:
        left = []
        for node in self.nodes.values():
            if node.engine is None:
                continue
            for number, shard in node.engine.shards.items():
                locks = shard.machine[LockMachine]
                leases = [(lease.session, lease.id) for lease in locks.leases()]
                if len(locks) or locks.registry.waiters or leases:
                    text = f"{len(locks)} locks, {locks.registry.waiters} waits, leases {leases}"
                    left.append(f"{node.name}: shard {number} has {text}")
        return left

    def _judge(self) -> None:
        history = History(
            [operation for recorder in self.recorders for operation in recorder.operations()],
            {lease.name: lease for recorder in self.recorders for lease in recorder.leases()},
            self.register.writes,
            frozenset(self.broken),
        )
        self.verdict = check(history, STEPS_MAX)
        for objection in (*self.register.lost, *self.verdict.objections):
            raise Violation(objection.rule, objection.text)

    def outcome(self) -> Outcome:
        found = super().outcome()
        for book in self.checker.books.values():
            assert isinstance(book, LockShardModel)
            for what, count in book.ledger.statistics().items():
                found.seen[what] = found.seen.get(what, 0) + count
        writes = self.register.writes
        found.seen["writes"] = sum(write.accepted for write in writes)
        found.seen["writes rejected by fencing"] = sum(not write.accepted for write in writes)
        found.seen["leases cut short by clocks beyond their bound"] = self.cut_short
        if self.verdict is not None:
            found.seen["operations in histories"] = self.verdict.operations
            found.seen["steps of the search"] = self.verdict.steps
            found.seen["locks with an inconclusive check"] = len(self.verdict.undecided)
        return found
