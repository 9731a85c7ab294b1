"""Scenario for unique tasks.

At the end, a client must have run each confirmed call, or a newer call with the same unique ID.
"""

from collections.abc import Callable
from dataclasses import replace

from broker.core.shard.machine import ShardMachine
from tests.simulation.checks import Checker
from tests.simulation.scenario import CHAOS_MS, Outcome, Scenario
from tests.simulation.schedule import Fault
from tests.simulation.setting import draw_setting
from tests.simulation.unique.client import UniqueClient, unique_id_of
from tests.simulation.unique.shard_model import UniqueShardModel
from tests.simulation.violation import Violation

__all__ = ["CHAOS_MS", "draw", "run"]


def run(
    seed: int,
    chaos_ms: float = CHAOS_MS,
    faults: list[Fault] | None = None,
    tell: Callable[[str], None] | None = None,
) -> Outcome:
    """Simulate one seed, raising `Violation` for any kind of failure."""
    setting = replace(draw_setting(seed), publishes_per_s=8.0)
    return UniqueScenario(seed, chaos_ms, faults, tell, setting).run()


def draw(seed: int, chaos_ms: float) -> list[Fault]:
    """Return the fault schedule for a seed."""
    return UniqueScenario(seed, chaos_ms).faults


class UniqueChecker(Checker):
    def _new_model(self, number: int, its: ShardMachine) -> UniqueShardModel:
        return UniqueShardModel(number, its)


class UniqueScenario(Scenario):
    client = UniqueClient

    def _new_checker(self) -> Checker:
        return UniqueChecker(self.nodes, self.history)

    def _draw(self, seed: int) -> list[Fault]:
        """Omit clock jumps, after which a debounced task may not become due for a long time."""
        return [fault for fault in super()._draw(seed) if fault.kind != "clock_jump"]

    def _pending_work(self) -> list[str]:
        return super()._pending_work() + [
            f"{len(calls)} calls are left in queue {queue}"
            for book in self.checker.books.values()
            for queue, calls in book.present.items()
            if calls
        ]

    def _finish(self) -> None:
        history = self.history
        clients = [each for each in self.clients.values() if isinstance(each, UniqueClient)]
        runs = sorted(run for client in clients for run in client.runs)
        newest = {(queue, unique): id for queue, unique, id in runs}
        ids = {call: id for book in history.books.values() for call, id in book.payloads.items()}
        for call in sorted(history.confirmed):
            if newest.get((history.published[call], unique_id_of(call)), 0) < ids[call]:
                raise Violation("every call is followed by a run", f"{call!r} is not")
        history.confirmed &= history.delivered.keys()  # the others were merged
        super()._finish()

    def outcome(self) -> Outcome:
        outcome, books = super().outcome(), self.checker.books.values()
        merged = sum(book.merged for book in books if isinstance(book, UniqueShardModel))
        return replace(outcome, seen={**outcome.seen, "merged calls": merged})
