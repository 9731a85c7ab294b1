"""Scenario for queues with fairness keys, concurrency limits and rate limits.

At the end, the runs of all clients are checked in simulation time, as an external API would observe
them: neither concurrency nor the starts in any window may exceed the limit. The cluster cannot
control a worker after its session ends, so a run counts only until then. No node's clock is
ahead, as strict rate limits require. In every third seed, clocks are set back by hours and
corrected again, which stops and restarts the shards' time.
"""

from collections import defaultdict
from collections.abc import Callable, Iterator
from dataclasses import replace
from math import inf

from broker.core.shard.machine import ShardMachine
from broker.wire.key_limits import NO_LIMITS, Rate, limits_of
from tests.simulation.checks import Checker
from tests.simulation.keys.client import LIMITS, KeyClient, Run
from tests.simulation.keys.shard_model import KeyShardModel
from tests.simulation.node import EPOCH_MS
from tests.simulation.scenario import CHAOS_MS, WARM_UP_MS, Outcome, Scenario
from tests.simulation.schedule import Fault
from tests.simulation.setting import draw_setting
from tests.simulation.violation import Violation

__all__ = ["CHAOS_MS", "draw", "run"]

ROUNDED_MS = 1
"""Tolerance for entry timestamps, which are whole milliseconds."""


def run(
    seed: int,
    chaos_ms: float = CHAOS_MS,
    faults: list[Fault] | None = None,
    tell: Callable[[str], None] | None = None,
) -> Outcome:
    """Simulate one seed, raising `Violation` for any kind of failure."""
    return KeyScenario(seed, chaos_ms, faults, tell).run()


def draw(seed: int, chaos_ms: float) -> list[Fault]:
    """Return the fault schedule for a seed."""
    return KeyScenario(seed, chaos_ms).faults


def _set_back(jump: Fault) -> Fault:
    """Turn a clock error into one of hours, so that the clock never reaches the shards' time."""
    skew_ms = jump.arguments["skew_ms"]
    return jump._replace(arguments={**jump.arguments, "skew_ms": skew_ms and skew_ms - 7_200_000})


class KeyChecker(Checker):
    def _new_model(self, number: int, its: ShardMachine) -> KeyShardModel:
        return KeyShardModel(number, its)


class KeyScenario(Scenario):
    client = KeyClient

    def __init__(
        self,
        seed: int,
        chaos_ms: float = CHAOS_MS,
        faults: list[Fault] | None = None,
        tell: Callable[[str], None] | None = None,
    ) -> None:
        setting = replace(draw_setting(seed), shards=3, publishes_per_s=6.0)
        self.full = {"full rate windows": 0, "starts at a concurrency limit": 0}
        super().__init__(seed, chaos_ms, faults, tell, setting)
        self.queues = self.queues[: len(LIMITS)]

    def _new_checker(self) -> Checker:
        return KeyChecker(self.nodes, self.history)

    def _draw(self, seed: int) -> list[Fault]:
        faults = super()._draw(seed)
        if seed % 3:
            return [fault for fault in faults if fault.kind != "clock_jump"]
        first = [Fault(WARM_UP_MS, "clock_jump", {"node": n, "skew_ms": -1}) for n in self.nodes]
        return [_set_back(each) if each.kind == "clock_jump" else each for each in first + faults]

    @property
    def _workers(self) -> list[KeyClient]:
        return [each for each in self.clients.values() if isinstance(each, KeyClient)]

    @property
    def _books(self) -> dict[int, KeyShardModel]:
        return {
            n: book for n, book in self.checker.books.items() if isinstance(book, KeyShardModel)
        }

    def _runs(self) -> Iterator[Run]:
        """Yield all runs, truncated to the lifetime of their sessions."""
        for each in (each for client in self._workers for each in client.runs):
            down_ms = self._books[each.shard].down_ms.get(each.session, inf) - EPOCH_MS
            if each.begun_ms < down_ms:
                yield replace(each, ended_ms=min(each.ended_ms, down_ms))

    def _finish(self) -> None:
        super()._finish()
        groups: dict[tuple[str, str | None], list[Run]] = defaultdict(list)
        for each in sorted(self._runs(), key=lambda each: each.begun_ms):
            groups[each.queue, None].append(each)
            groups[each.queue, each.key].append(each)
        for (queue, key), runs in groups.items():
            limits = limits_of(LIMITS[self.queues.index(queue)]) or NO_LIMITS
            whose = f"queue {queue}" if key is None else f"key {key!r} in queue {queue}"
            if rate := limits.rate if key is None else limits.rate_per_key:
                self._count_starts(whose, runs, rate)
            if most := limits.running if key is None else limits.running_per_key:
                self._count_running(whose, runs, most)

    def _count_starts(self, whose: str, runs: list[Run], rate: Rate) -> None:
        for first, last in zip(runs, runs[rate.starts :], strict=False):
            apart_ms = last.begun_ms - first.begun_ms
            if apart_ms < rate.window_ms - ROUNDED_MS:
                text = (
                    f"{rate.starts + 1} of {whose} in {apart_ms:.0f} ms from {first.begun_ms:.0f}"
                )
                raise Violation("rate limit is respected", text)
            self.full["full rate windows"] += apart_ms < 1.5 * rate.window_ms

    def _count_running(self, whose: str, runs: list[Run], most: int) -> None:
        running: list[Run] = []
        for each in runs:
            running = [*(one for one in running if one.ended_ms > each.begun_ms), each]
            if len(running) > most:
                text = f"{len(running)} tasks of {whose} run at {each.begun_ms:.0f}"
                raise Violation("concurrency limit is respected", text)
            self.full["starts at a concurrency limit"] += len(running) == most

    def outcome(self) -> Outcome:
        outcome = super().outcome()
        seen = {
            "holds": sum(client.holds for client in self._workers),
            "deliveries while a key waited": sum(book.passed_over for book in self._books.values()),
            "shards whose time stopped": sum(
                book.machine.rate_ms != book.machine.now_ms for book in self._books.values()
            ),
        }
        return replace(outcome, seen={**outcome.seen, **self.full, **seen})
