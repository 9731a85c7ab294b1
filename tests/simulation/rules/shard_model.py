"""Shard model for the `rules` level, which checks messages, task finalization and results."""

from dataclasses import dataclass, field

from msgspec.structs import replace

from broker.core.metadata.machine import MetadataMachine
from broker.wire.commands import Batch, Enqueue
from tests.simulation.rules.causes import causes_of
from tests.simulation.rules.finalization import FinalizationChecker, as_published
from tests.simulation.rules.ledger import MessageChecker, SharedRecords
from tests.simulation.rules.result_model import ResultModel
from tests.simulation.shard_model import COUNT_EVERY, ShardModel


@dataclass
class RulesShardModel(ShardModel):
    travels: SharedRecords = field(default_factory=SharedRecords)

    def __post_init__(self) -> None:
        self.ledger = MessageChecker(self.shard, self.machine, self.travels)
        self.ends = FinalizationChecker(self.machine, self.travels)
        self.shelf = ResultModel(self.shard, self.machine)

    def _apply_entry(self, index: int, batch: Batch) -> None:
        commands = batch.commands()
        effects = self.machine.apply(index, batch.now_ms, commands)
        self.payloads.update(
            dict.fromkeys((c.payload for c in commands if type(c) is Enqueue), index)
        )
        published = [
            replace(c, payload=as_published(c.payload)) if type(c) is Enqueue else c
            for c in commands
        ]
        step = self.ledger.check_entry(index, published, effects)
        self.ends.check_entry(commands, effects, causes_of(index, commands), step.fresh, step.after)
        self.shelf.apply_entry(index, commands, effects)
        if self.shard == 0:
            sessions = {record.id for record in self.machine[MetadataMachine].registry}
            self.sessions.apply_entry(index, commands, sessions)
        if index - self._counted >= COUNT_EVERY:
            self.check_contents()

    def check_contents(self) -> None:
        """Check the machine's internal invariants. Queue contents are checked after every entry."""
        self._counted = self.index
        self.machine.check()
