"""Shard model that adds fair scheduling invariants to those of `ShardModel`.

- Delivery is FIFO for each fairness key and priority.
- While a key has ready messages and none in flight, no other key is served twice.
- No message is delivered while its key is on hold.
"""

from collections import Counter, defaultdict
from collections.abc import Sequence
from dataclasses import dataclass, field

from broker.services.queues.machine import QueueMachine
from broker.wire.commands import AnyCommand, Batch, Hold, Outcome, SessionDown, Settle
from broker.wire.effects import Deliver, Effect
from broker.wire.queues import MessageState
from tests.simulation.keys.client import key_of
from tests.simulation.shard_model import ShardModel
from tests.simulation.violation import Violation


@dataclass
class KeyShardModel(ShardModel):
    #: session -> rate time at which it ended
    down_ms: dict[int, int] = field(default_factory=dict)
    passed_over: int = 0  #: deliveries made while another key was waiting
    _keys: dict[int, str] = field(default_factory=dict)
    _last: dict[tuple[int, str, int], int] = field(default_factory=dict)
    _held_ms: dict[tuple[int, str], int] = field(default_factory=dict)
    _holds: list[Hold] = field(default_factory=list)  #: valid holds in the current entry
    _waiting: dict[int, dict[str, Counter[str]]] = field(default_factory=lambda: defaultdict(dict))
    """Queue -> waiting key with nothing in flight -> keys served since it started waiting."""

    def _apply_entry(self, index: int, batch: Batch) -> None:
        self._holds = [
            command
            for command in batch.commands()
            if type(command) is Hold
            and (seen := self.machine[QueueMachine].view.message_state(command.queue, command.id))
            and (seen.session, seen.since) == (command.session, command.token)
        ]
        for hold in self._holds:
            self._back[hold.id] = index
            self._on_hold.add(hold.id)
            self._begun.pop(hold.id, None)
        super()._apply_entry(index, batch)

    def _key(self, queue: int, id: int) -> str:
        if id not in self._keys:
            self._keys[id] = key_of(self.present[queue][id])
        return self._keys[id]

    def _check_first_delivery(self, queue: int, id: int) -> None:
        lane = (queue, self._key(queue, id), self.priorities.pop(id, 0))
        if id < self._last.get(lane, 0):
            text = f"message {id} comes after {self._last[lane]} in {lane}"
            raise Violation("FIFO order per key", text)
        self._last[lane] = id

    def _after_entry(self, commands: Sequence[AnyCommand], effects: Sequence[Effect]) -> None:
        now_ms = self.machine.rate_ms
        served = [  # deduplicated, because an `Attach` may repeat a delivery
            (each.queue, self._keys[each.id])
            for each in dict.fromkeys(one for one in effects if type(one) is Deliver)
            if each.token == self.index and not each.ending
        ]
        for lane in served:
            if now_ms < self._held_ms.get(lane, 0):
                text = f"{lane} is served at {now_ms}, and held until {self._held_ms[lane]}"
                raise Violation("no delivery while a key is on hold", text)
        for hold in self._holds:
            self._begun.pop(hold.id, None)  # the same entry may also have started the task
            self._held_ms[hold.queue, self._keys[hold.id]] = now_ms + hold.hold_ms
        for command in commands:
            if type(command) is SessionDown:
                self.down_ms.setdefault(command.session, now_ms)
                self._waiting.clear()
            # A released delivery does not count, so its key may be served again.
            elif type(command) is Settle and command.outcome == Outcome.RELEASE:
                self._waiting.pop(command.queue, None)
        for queue in self.machine[QueueMachine].view.queues():
            if self.machine[QueueMachine].view.settings(queue)[0].limits is None:
                self._check_round(queue, [key for each, key in served if each == queue])

    def _check_round(self, queue: int, served: list[str]) -> None:
        waiting = self._waiting[queue]
        for key in served:
            waiting.pop(key, None)
            for other, since in waiting.items():
                self.passed_over += 1
                since[key] += 1
                if since[key] > 1:
                    text = f"key {key!r} is served twice in queue {queue} while {other!r} waits"
                    raise Violation("a key waits at most one round", text)
        ready, running = set(), set()
        for id in self.present.get(queue, ()):
            seen = self.machine[QueueMachine].view.message_state(queue, id)
            assert seen is not None
            if seen.state is MessageState.CHECKED_OUT:
                running.add(self._key(queue, id))
            elif not seen.lost:
                ready.add(self._key(queue, id))
        self._waiting[queue] = {key: waiting.get(key, Counter()) for key in sorted(ready - running)}
