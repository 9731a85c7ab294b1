"""Shard model for the `rules` level, which checks messages, task finalization and results."""

from __future__ import annotations

from dataclasses import dataclass, field

from msgspec.structs import replace

from broker.metadata.machine import MetadataMachine
from broker.wire.commands import Batch, Enqueue
from tests.simulation.book import COUNT_EVERY, Book
from tests.simulation.rules.causes import causes_of
from tests.simulation.rules.ends import Ends, as_published
from tests.simulation.rules.ledger import Ledger, Travels
from tests.simulation.rules.shelf import Shelf


@dataclass
class RulesBook(Book):
    travels: Travels = field(default_factory=Travels)

    def __post_init__(self) -> None:
        self.ledger = Ledger(self.shard, self.machine, self.travels)
        self.ends = Ends(self.machine, self.travels)
        self.shelf = Shelf(self.shard, self.machine)

    def _take(self, index: int, batch: Batch) -> None:
        commands = batch.commands()
        effects = self.machine.apply(index, batch.now_ms, commands)
        self.payloads.update(
            dict.fromkeys((c.payload for c in commands if type(c) is Enqueue), index)
        )
        published = [
            replace(c, payload=as_published(c.payload)) if type(c) is Enqueue else c
            for c in commands
        ]
        step = self.ledger.take(index, published, effects)
        self.ends.take(commands, effects, causes_of(index, commands), step.fresh, step.after)
        self.shelf.take(index, commands, effects)
        if self.shard == 0:
            sessions = {record.id for record in self.machine[MetadataMachine].registry}
            self.sessions.take(index, commands, sessions)
        if index - self._counted >= COUNT_EVERY:
            self.count()

    def count(self) -> None:
        """Check the machine's internal invariants. Queue contents are checked after every entry."""
        self._counted = self.index
        self.machine.check()
