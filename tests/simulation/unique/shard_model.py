"""Shard model that adds the invariants of unique tasks to those of `ShardModel`.

- Per queue and unique ID, at most one message is in flight and one is ready or scheduled.
- A call leaves without running only if a newer call with its unique ID exists.
- A call is never delivered after a newer one.
"""

from collections import Counter
from collections.abc import Sequence
from dataclasses import dataclass, field

from broker.services.queues.machine import QueueMachine
from broker.wire.commands import AnyCommand, Enqueue, Outcome, Settle
from broker.wire.effects import Deliver, Effect
from broker.wire.queues import MessageState
from tests.simulation.shard_model import ShardModel
from tests.simulation.unique.client import unique_id_of
from tests.simulation.violation import Violation

_REMOVES = (Outcome.ACK, Outcome.ENDED)


@dataclass
class UniqueShardModel(ShardModel):
    merged: int = 0
    _ids: dict[int, str] = field(default_factory=dict)  #: message ID -> unique ID
    _last_call: dict[tuple[int, str], int] = field(default_factory=dict)
    _last_run: dict[tuple[int, str], int] = field(default_factory=dict)
    _unseen: set[bytes] = field(default_factory=set)
    """Calls that were absent after their own entry, because they were merged or rejected."""

    def _put(self, id: int, command: Enqueue) -> None:
        (queue,), payload = command.queues, command.payload
        self._ids[id] = unique_id_of(payload)
        if self.machine[QueueMachine].view.holds(queue, id):
            self._last_call[queue, self._ids[id]] = id
            if payload in self._unseen:
                self._unseen.remove(payload)
                del self.payloads[payload]
            super()._put(id, command)
        elif self.payloads.setdefault(payload, id) == id:
            self._unseen.add(payload)

    def _settle(self, settles: list[Settle]) -> None:
        acknowledged = {id for each in settles if each.outcome in _REMOVES for id in each.ids}
        for queue, present in self.present.items():
            for id in (
                present.keys() - acknowledged - {*self.machine[QueueMachine].view.messages(queue)}
            ):
                if self._last_call[queue, self._ids[id]] <= id:
                    raise Violation("conservation", f"the newest call {id} of queue {queue} left")
                del present[id]
                self.settled[id] = self.index
                self.merged += 1
        super()._settle(settles)

    def _check_first_delivery(self, queue: int, id: int) -> None:
        """Do nothing, because a call is delivered at the position of an older one."""

    def _after_entry(self, commands: Sequence[AnyCommand], effects: Sequence[Effect]) -> None:
        for each in effects:
            if type(each) is Deliver and each.token == self.index:
                of = each.queue, self._ids[each.id]
                if each.id < self._last_run.get(of, 0):
                    text = f"call {each.id} of {of} is delivered after {self._last_run[of]}"
                    raise Violation("the newest call runs", text)
                self._last_run[of] = each.id
        queues = self.machine[QueueMachine].view
        for queue in self.present:
            counts: Counter[tuple[str, bool]] = Counter()
            for state in (MessageState.READY, MessageState.SCHEDULED, MessageState.CHECKED_OUT):
                for seen in queues.browse(queue, state, None, 100)[0]:
                    is_out = state is MessageState.CHECKED_OUT or seen.lost
                    counts[self._ids[seen.id], is_out] += 1
            if max(counts.values(), default=0) > 1:
                raise Violation("one task in flight and one waiting", f"queue {queue}: {counts}")

    def check_contents(self) -> None:
        self._counted = self.index
        self.machine.check()
        for queue, present in self.present.items():
            if different := present.keys() ^ {*self.machine[QueueMachine].view.messages(queue)}:
                raise Violation("conservation", f"queue {queue} differs in {different}")
