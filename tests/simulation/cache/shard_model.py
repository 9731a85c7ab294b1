"""Shard model that forwards each applied entry to the cache model in `model.py`."""

from collections.abc import Callable, Sequence
from dataclasses import dataclass

from broker.core.shard.machine import ShardMachine
from broker.services.cache.machine import CacheMachine
from broker.wire.commands import AnyCommand
from broker.wire.effects import Effect
from raftlog.messages import Entry
from tests.simulation.shard_model import ShardModel

Applied = Callable[[int, Entry, Sequence[AnyCommand], ShardMachine], None]


@dataclass
class CacheShardModel(ShardModel):
    applied: Applied = lambda *_: None  #: called when an entry is first applied on any node

    def record_entry(self, entry: Entry, node: str) -> None:
        self._entry = entry
        super().record_entry(entry, node)

    def _after_entry(self, commands: Sequence[AnyCommand], effects: Sequence[Effect]) -> None:
        self.machine[CacheMachine].check()
        self.applied(self.shard, self._entry, commands, self.machine)
