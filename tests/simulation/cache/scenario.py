"""Scenario that runs cache clients against a cluster under faults.

It extends the base scenario. In the recovery phase, callers stop their random calls, each client
must write and read back a key, and all pending operations must complete. Finally, some clients
close and the rest disconnect, after which no state of theirs may remain on the nodes.
"""

from collections.abc import Callable, Sequence
from contextlib import nullcontext
from typing import Any
from unittest.mock import patch

from broker.core.shard.machine import ShardMachine
from broker.services.cache import sharers as sharer
from broker.wire.commands import AnyCommand
from broker.wire.placement import cache_key, cache_shard
from raftlog.messages import Entry
from tests.simulation.cache.client import VHOST, CacheClient
from tests.simulation.cache.directory_checks import DirectoryChecker
from tests.simulation.cache.faults import CACHE
from tests.simulation.cache.model import CacheModel
from tests.simulation.cache.plan import CLIENTS, draw_plan, favorite_key
from tests.simulation.cache.shard_model import CacheShardModel
from tests.simulation.checks import Checker
from tests.simulation.scenario import Outcome
from tests.simulation.schedule import Fault, FaultTargets
from tests.simulation.setting import draw_setting
from tests.simulation.shard_model import ShardModel
from tests.simulation.timed.scenario import TimedScenario
from tests.simulation.violation import Violation

CHAOS_MS = 20_000.0
END_MS = 40_000.0
"""Time allowed for cleanup after all clients have stopped."""


def run(
    seed: int,
    chaos_ms: float = CHAOS_MS,
    faults: list[Fault] | None = None,
    tell: Callable[[str], None] | None = None,
) -> Outcome:
    """Simulate one seed, raising `Violation` if an invariant fails."""
    return CacheScenario(seed, chaos_ms, faults, tell).run()


def draw(seed: int, chaos_ms: float) -> list[Fault]:
    """Return the fault schedule for a seed."""
    return CacheScenario(seed, chaos_ms).faults


class CacheChecker(Checker):
    """Checker that also updates the cache model and checks the cache directories."""

    def __init__(self, scene: CacheScenario, *arguments: Any) -> None:
        self._scene = scene
        super().__init__(*arguments)

    def _new_model(self, number: int, its: ShardMachine) -> ShardModel:
        return CacheShardModel(number, its, applied=self._scene.applied)

    def step(self) -> None:
        super().step()
        self._scene.notes.check()


class CacheScenario(TimedScenario):
    """Simulation of one seed at the `cache` level."""

    level = "cache"
    own_faults = CACHE

    def __init__(self, seed: int, *arguments: Any) -> None:
        self.plan = plan = draw_plan(seed)
        self.cachers: dict[str, CacheClient] = {}
        setting = draw_setting(seed)
        setting.config.update(plan.config)
        names: dict[int, list[bytes]] = {}
        for cache in sorted({each.name for options in plan.options.values() for each in options}):
            for key in plan.keys:
                shard = cache_shard(VHOST, cache, key, setting.shards)
                names.setdefault(shard, []).append(cache_key(VHOST, cache, key))
        self._names = names
        self._asked: dict[str, int] = {}  #: client -> session that received the final workload
        super().__init__(seed, *arguments, lease_ms=plan.lease_ms, wild=plan.wild, setting=setting)
        self.truth = CacheModel(names, lambda: self.world.now, self.cachers.values, self.unsound)
        self.notes = DirectoryChecker(names, self.nodes, self.cachers.values, self.unsound)

    def _new_checker(self) -> Checker:
        return CacheChecker(self, self.nodes, self.history)

    @property
    def place(self) -> FaultTargets:
        return FaultTargets(list(self.nodes), [*CLIENTS, *CLIENTS, "p1", "c1"], self.setting.shards)

    def run(self) -> Outcome:
        """Run the scenario. Some seeds lower `UNSEEN_MAX` so that invalidations overflow."""
        few = self.plan.unseen_max
        with nullcontext() if few is None else patch.object(sharer, "UNSEEN_MAX", few):
            return super().run()

    def _start_clients(self) -> None:
        self._add_client("p1", publishes=True)
        self._add_client("c1", consumes=True)
        for name in CLIENTS:
            self.clients[name] = self.cachers[name] = CacheClient(
                name,
                self.world,
                self.network,
                self.nodes,
                self.history,
                queues=[],
                publishes_per_s=0.0,
                consumes=False,
                plan=self.plan,
                truth=self.truth,
            )

    def applied(
        self, shard: int, entry: Entry, commands: Sequence[AnyCommand], machine: ShardMachine
    ) -> None:
        """Update the cache model with an entry that was just applied for the first time."""
        proposer = self.checker.leaders.get((shard, entry.term), "")
        self.truth.apply_entry(shard, entry.index, commands, machine, proposer)
        if shard in self._names:
            self.notes.check_shard(shard)

    # --- recovery phase -------------------------------------------------------------------

    def heal(self) -> None:
        super().heal()
        self._asked.clear()

    def required_work(self) -> list[str]:
        """Have each session write and read a key of each cache, and describe what is unfinished."""
        for client in self.cachers.values():
            if self._asked.get(client.name) != client.sessions:
                self._asked[client.name] = client.sessions
                key = favorite_key(client.name, self.plan.keys)
                client.callers[0].wishes = [(each, key) for each in self.plan.options[client.name]]
        return [
            f"{client.name} has not written {caller.wishes}"
            for client in self.cachers.values()
            for caller in client.callers
            if caller.wishes
        ]

    def _pending_work(self) -> list[str]:
        unrest = super()._pending_work() + self.required_work() + self.notes.pending_operations()
        for client in self.cachers.values():
            book = client.core.cache
            if not client.idle or client.closing_ms or book.calls():
                unrest.append(f"{client.name} waits for {len(book.calls())} answers of caches")
            unrest += [
                f"{client.name} has {[*table.pending]} pending, {[*table.changed]} unwritten"
                for table in book.tables.values()
                if table.pending or table.changed
            ]
        return unrest

    # --- final checks ---------------------------------------------------------------------

    def _finish(self) -> None:
        for client in self.cachers.values():
            client.collect_statistics()
            if client.lost < (lost := self.truth.lost[client.core.session]):
                text = f"{client.name} has lost {lost} changes, and counts {client.lost}"
                raise Violation("lost changes are counted", text)
        for number, client in enumerate(self.cachers.values()):
            if number % 2:
                client.ends = client.close()
            else:
                client.stopped = True
                client.unplug()
        end = self.world.now + END_MS
        while (left := self.notes.sessions()) and self.world.now < end:
            self.until(self.world.now + 500)
        if left:
            raise Violation("no state remains of lost clients", "; ".join(left))
        super()._finish()

    def outcome(self) -> Outcome:
        found = super().outcome()
        found.seen.update(self.truth.counts)
        return found
