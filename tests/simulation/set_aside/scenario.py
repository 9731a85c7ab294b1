"""Scenario for declined and paused tasks. After a final resume, every queue must drain."""

from collections.abc import Callable
from dataclasses import replace

from broker.core.shard.machine import ShardMachine
from tests.simulation.checks import Checker
from tests.simulation.scenario import CHAOS_MS, Outcome, Scenario
from tests.simulation.schedule import Fault
from tests.simulation.set_aside.client import DeployClient
from tests.simulation.set_aside.shard_model import SetAsideShardModel
from tests.simulation.setting import draw_setting

__all__ = ["CHAOS_MS", "draw", "run"]


def run(
    seed: int,
    chaos_ms: float = CHAOS_MS,
    faults: list[Fault] | None = None,
    tell: Callable[[str], None] | None = None,
) -> Outcome:
    """Simulate one seed, raising `Violation` for any kind of failure."""
    setting = replace(draw_setting(seed), publishes_per_s=8.0)
    return SetAsideScenario(seed, chaos_ms, faults, tell, setting).run()


def draw(seed: int, chaos_ms: float) -> list[Fault]:
    """Return the fault schedule for a seed."""
    return SetAsideScenario(seed, chaos_ms).faults


class SetAsideChecker(Checker):
    def _new_model(self, number: int, its: ShardMachine) -> SetAsideShardModel:
        return SetAsideShardModel(number, its)


class SetAsideScenario(Scenario):
    client = DeployClient

    def _new_checker(self) -> Checker:
        return SetAsideChecker(self.nodes, self.history)

    def _draw(self, seed: int) -> list[Fault]:
        """Omit clock jumps, after which a waiting time may not end for a long time."""
        return [fault for fault in super()._draw(seed) if fault.kind != "clock_jump"]

    @property
    def _workers(self) -> list[DeployClient]:
        return [each for each in self.clients.values() if isinstance(each, DeployClient)]

    def _pending_work(self) -> list[str]:
        left = [
            f"{len(calls)} calls are left in queue {queue}"
            for book in self.checker.books.values()
            for queue, calls in book.present.items()
            if calls
        ]
        if left and self._workers[0].may_publish:  # repeat it, because a pause may be under way
            self._workers[0].set_paused(False, "200/s")
        return super()._pending_work() + left

    def outcome(self) -> Outcome:
        outcome, books = super().outcome(), self.checker.books.values()
        withheld = sum(book.withheld for book in books if isinstance(book, SetAsideShardModel))
        declined = sum(each.declined for each in self._workers)
        seen = {"withheld deliveries": withheld, "declined deliveries": declined}
        return replace(outcome, seen={**outcome.seen, **seen})
