"""Scenario that exercises all queue features and the result store under faults.

It extends the base scenario. In the recovery phase, clocks are synchronized, parked messages are
woken and consumers stop rejecting. Once the queues are drained, all sessions end, after which no
session state may remain.
"""

from collections.abc import Callable
from contextlib import ExitStack
from typing import Any
from unittest.mock import patch

from broker.core.metadata.machine import MetadataMachine
from broker.core.shard.machine import ShardMachine
from broker.services.queues import machine, queue
from broker.services.queues import transfers as transfers
from broker.services.queues.machine import QueueMachine
from broker.services.results.machine import ResultMachine
from broker.services.results.service import ResultService
from tests.broker.three_nodes import service_of
from tests.simulation.checks import Checker
from tests.simulation.rules.client import RulesClient
from tests.simulation.rules.ledger import SharedRecords
from tests.simulation.rules.result_client import SharedChords
from tests.simulation.rules.roles import FANOUT, draw_roles
from tests.simulation.rules.shard_model import RulesShardModel
from tests.simulation.scenario import BOTH, CONSUMERS, PUBLISHERS, Outcome, Scenario
from tests.simulation.schedule import Fault, FaultTargets
from tests.simulation.shard_model import ShardModel
from tests.simulation.violation import Violation

CHAOS_MS = 20_000.0
KEEPERS = ("k1",)
SMALL_SHARE = 0.3
_BOUNDS = (
    (machine, "DUE_MAX"),
    (queue, "REMOVALS_PER_STEP_MAX"),
    (queue, "TRANSFERS_MAX"),
    (transfers, "WINDOW"),
)
"""(module, name) of the constants that limit the work per entry and concurrent transfers."""
END_MS = 30_000.0
"""Time allowed for cleanup after the last session has closed."""


def run(
    seed: int,
    chaos_ms: float = CHAOS_MS,
    faults: list[Fault] | None = None,
    tell: Callable[[str], None] | None = None,
) -> Outcome:
    """Simulate one seed, raising `Violation` if an invariant fails."""
    return RulesScenario(seed, chaos_ms, faults, tell).run()


def draw(seed: int, chaos_ms: float) -> list[Fault]:
    """Return the fault schedule for a seed."""
    return RulesScenario(seed, chaos_ms).faults


class RulesChecker(Checker):
    """Checker that uses `RulesShardModel` models and verifies transfers between shards."""

    def __init__(self, *arguments: Any) -> None:
        self.travels = SharedRecords()
        super().__init__(*arguments)

    def _new_model(self, number: int, its: ShardMachine) -> ShardModel:
        return RulesShardModel(number, its, travels=self.travels)

    def finish(self, queues: list[str]) -> None:
        travels, history = self.travels, self.history
        for payload in history.confirmed:
            if payload in travels.twins:
                continue
            if not travels.ends.get(payload):
                raise Violation("conservation", f"{payload!r} was confirmed but never removed")
            if "acked" in travels.ends[payload] and payload not in history.delivered:
                raise Violation("conservation", f"{payload!r} was acked, and never delivered")
        for book in self.books.values():
            book.check_contents()
            assert isinstance(book, RulesShardModel)
            book.ends.finish()
            if book.ledger.lives:
                text = f"shard {book.shard} still has {list(book.ledger.lives.values())[:3]}"
                raise Violation("all queues are drained", text)
        missing = [key for key in travels.left if not travels.arrived.get(key)]
        for source, number in missing:
            transfer = travels.left[source, number]
            book = self.books[source]
            if transfer.number >= book.machine[QueueMachine].view.transfer_floor:
                raise Violation("a transfer arrives once", f"{transfer} never arrived")
        for key in travels.left_whole:
            transfer, arrived = travels.left[key], travels.arrived.get(key, ())
            if transfer.exchange == FANOUT and arrived and len(arrived) != 2:
                text = f"{transfer} came to {arrived}, and two queues are bound"
                raise Violation("a transfer arrives once", text)
        self._check_all_states()


class RulesScenario(Scenario):
    """Simulation of one seed at the `rules` level."""

    def __init__(self, seed: int, *arguments: Any) -> None:
        self.roles = draw_roles(seed)
        self.choir = SharedChords()
        super().__init__(seed, *arguments)

    def run(self) -> Outcome:
        """Run the scenario. Some seeds lower the work limits, so that work spans several
        entries.
        """
        chance = self.world.random_stream("bounds")
        if chance.random() >= SMALL_SHARE:
            return super().run()
        assert isinstance(self.checker, RulesChecker)
        self.checker.travels.at_once = False
        with ExitStack() as bounds:
            for module, name in _BOUNDS:
                bounds.enter_context(patch.object(module, name, chance.choice([1, 2, 5])))
            return super().run()

    @property
    def place(self) -> FaultTargets:
        names = [*PUBLISHERS, *CONSUMERS, *BOTH, *KEEPERS]
        return FaultTargets(list(self.nodes), names, self.setting.shards)

    def _new_checker(self) -> Checker:
        return RulesChecker(self.nodes, self.history)

    def _start_clients(self) -> None:
        super()._start_clients()
        for name in KEEPERS:
            self._add_client(name, keeps=True)

    def _add_client(
        self, name: str, *, publishes: bool = False, consumes: bool = False, keeps: bool = False
    ) -> None:
        assert isinstance(self.checker, RulesChecker)
        self.clients[name] = RulesClient(
            name,
            self.world,
            self.network,
            self.nodes,
            self.history,
            queues=self.queues,
            publishes_per_s=min(self.setting.publishes_per_s, 3.0) if publishes else 0.0,
            consumes=consumes,
            prefetch=self.world.random_stream(f"prefetch/{name}").choice([1, 3, 10]),
            roles=self.roles,
            travels=self.checker.travels,
            choir=self.choir,
            keeps=keeps,
        )

    def outcome(self) -> Outcome:
        found = super().outcome()
        assert isinstance(self.checker, RulesChecker)
        travels = self.checker.travels
        ends: dict[str, int] = {}
        for each in travels.ends.values():
            for end in each:
                ends[f"ended: {end}"] = ends.get(f"ended: {end}", 0) + 1
        found.seen.update(ends)
        found.seen["reads of results"] = self.choir.reads
        found.seen["values received by watchers"] = self.choir.told
        found.seen["chords"] = len(self.choir.ended)
        found.seen["claims of chords"] = sum(
            book.shelf.claims
            for book in self.checker.books.values()
            if isinstance(book, RulesShardModel)
        )
        found.seen["queues expired"] = sum(
            book.ledger.expired
            for book in self.checker.books.values()
            if isinstance(book, RulesShardModel)
        )
        for book in self.checker.books.values():
            assert isinstance(book, RulesShardModel)
            counts = {f"counted: {state.name.lower()}": n for state, n in book.ends.counted.items()}
            for what, count in {**counts, "removed tasks finalized": len(book.ends.ended)}.items():
                found.seen[what] = found.seen.get(what, 0) + count
        found.seen["transfers"] = len(travels.left)
        found.seen["duplicates dropped"] = len(travels.twins)
        found.seen["refused"] = len(travels.refused)
        return found

    # --- recovery phase -------------------------------------------------------------------

    def heal(self) -> None:
        super().heal()
        self.synchronize_clocks()
        for client in self.clients.values():
            assert isinstance(client, RulesClient)
            client.start_recovery()

    def until(self, time_ms: float) -> None:
        super().until(time_ms)
        assert isinstance(self.checker, RulesChecker)
        travels = self.checker.travels
        if not travels.whole and len(self.nodes) == len(self.setting.configs()):
            travels.whole = all(
                node.engine is not None
                and len(
                    node.engine.shards[0].machine[MetadataMachine].topology.route("/", FANOUT, "")
                    or ()
                )
                == 2
                for node in self.nodes.values()
            )

    def _pending_work(self) -> list[str]:
        unrest = super()._pending_work()
        for node in self.nodes.values():
            if node.engine is None:
                continue
            for number, shard in node.engine.shards.items():
                for uid in shard.machine[QueueMachine].view.queues():
                    tally = shard.machine[QueueMachine].view.tally(uid)
                    left = tally.scheduled, tally.ready, tally.checked_out, tally.parked
                    if any(left) or tally.departing:
                        name = shard.machine[QueueMachine]._state.queues[uid].name
                        unrest.append(f"{node.name}: {name} of shard {number} has {tally}")
                if leaving := shard.machine[QueueMachine].view.transfer_count:
                    unrest.append(f"{node.name}: {leaving} leave {number}")
        for book in self.checker.books.values():
            assert isinstance(book, RulesShardModel)
            unrest += book.ends.pending_work()
        unrest += [f"{group} is not ended" for group in self.choir.open]
        for client in self.clients.values():
            assert isinstance(client, RulesClient)
            unrest += client.result_client.missed_values()
        return unrest

    # --- final checks ---------------------------------------------------------------------

    def _finish(self) -> None:
        for client in self.clients.values():
            assert isinstance(client, RulesClient)
            client.leave()
        end = self.world.now + END_MS
        while self._left() and self.world.now < end:
            self.until(self.world.now + 500)
        if left := self._left():
            raise Violation("no state remains of ended sessions", "; ".join(left))
        super()._finish()

    def _left(self) -> list[str]:
        """Describe the session state that remains on the nodes."""
        left = []
        for node in self.nodes.values():
            engine = node.engine
            if engine is None:
                continue
            if interests := len(service_of(engine, ResultService).watchers):
                left.append(f"{node.name}: {interests} interests")
            for number, shard in engine.shards.items():
                its = shard.machine
                sessions = [session for session in its.sessions if session > 0]
                sessions += [record.id for record in its[MetadataMachine].registry]
                if sessions:
                    left.append(f"{node.name}: sessions {sessions} on shard {number}")
                if its[ResultMachine]._claims:
                    left.append(f"{node.name}: claims on shard {number}")
                left += [
                    f"{node.name}: consumers of queue {uid}"
                    for uid in its[QueueMachine].view.queues()
                    if its[QueueMachine].view.counts(uid)[2]
                ]
        return left
