"""Shard model in which messages can also return to their queue by being set aside."""

from dataclasses import dataclass

from broker.services.queues.machine import QueueMachine
from broker.wire.commands import Batch, Decline, SetAside
from tests.simulation.shard_model import ShardModel
from tests.simulation.violation import Violation


@dataclass
class SetAsideShardModel(ShardModel):
    withheld: int = 0

    def _apply_entry(self, index: int, batch: Batch) -> None:
        for command in batch.commands():
            if type(command) is Decline and self.holders.get(command.id) == command.session:
                self._back[command.id] = index
            elif type(command) is SetAside and command.token:
                self._back[command.ids[0]] = index
                self.withheld += 1
        super()._apply_entry(index, batch)

    def _check_first_delivery(self, queue: int, id: int) -> None:
        """Do nothing, because other tasks overtake a paused one."""

    def check_contents(self) -> None:
        self._counted = self.index
        self.machine.check()
        for queue, present in self.present.items():
            if different := present.keys() ^ {*self.machine[QueueMachine].view.messages(queue)}:
                raise Violation("conservation", f"queue {queue} differs in {different}")
