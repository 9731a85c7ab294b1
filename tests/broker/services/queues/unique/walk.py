"""A random walk that compares unique tasks with their model."""

from random import Random
from typing import Any

from broker.wire import commands as c
from broker.wire import effects as e
from broker.wire.commands import Outcome
from broker.wire.key_limits import KeyLimits, Rate
from broker.wire.keys import KEY_LOGGED
from broker.wire.queues import ENDS_REMOVED, ENDS_TASKS_LOGGED, Ending, MessageState, Reason
from broker.wire.settings import Overflow, QueueSettings
from broker.wire.unique import CallKind
from tests.broker.services.queues.machines import STARTS
from tests.broker.services.queues.unique.harness import PUBLISHER, QUEUE, UniqueShard

SETTINGS: dict[str, list[Any]] = {
    "ttl_ms": [0, 60, 400],
    "length_max": [1, 3],
    "bytes_max": [15],
    "overflow": [Overflow.REJECT_PUBLISH],
    "dead_exchange": ["dead"],
    "delivery_limit": [0, 1],
    "limits": [KeyLimits(running=2, running_per_key=1), KeyLimits(rate_per_key=Rate(1, 100))],
}
WORKER_ARGUMENTS = {ENDS_TASKS_LOGGED: True, ENDS_REMOVED: True}


class Walk:
    def __init__(self, seed: int) -> None:
        self.random = Random(seed)
        self.queue = UniqueShard(**self.draw_settings())
        self.arguments = WORKER_ARGUMENTS if seed % 4 else None
        self.calls: dict[int, int | None] = {}  #: accepted message -> unique ID
        self.winners: dict[int, int] = {}
        self.finished: set[int] = set()  #: ran, was finalized or parked, or reached another queue
        self.transfers: list[int] = []
        self.session = 10
        self.queue.subscribe(2, self.session, self.arguments)

    def draw_settings(self) -> dict[str, Any]:
        random = self.random
        return {name: random.choice(of) for name, of in SETTINGS.items() if random.random() < 0.35}

    def draw_call(self, offset: int) -> c.Enqueue:
        choice, id = self.random.choice, self.queue.next_id(offset)
        options = {
            KEY_LOGGED: choice([None, None, "a", "b"]),
            "ttl_ms": choice([None, None, None, 0, 50]),
            "not_before_ms": choice([None, None, None, self.queue.now_ms + 80]),
        }
        self.calls[id] = choice([1, 1, 1, 2, 2, 3, None])
        return self.queue.enqueue(
            id,
            self.calls[id],
            priority=choice([0, 0, 5]),
            kind=choice([CallKind.NEW, CallKind.NEW, *CallKind]),
            debounce=choice([(0, 0), (0, 0), (40, 100)]),
            called_ms=choice([0, 1, 2]),
            joins_when_due=choice([False, True]),
            size=choice([1, 10]),
            is_awaited=choice([False, True]),
            **{name: value for name, value in options.items() if value is not None},
        )

    def draw_command(self, offset: int) -> Any:
        random, queue, roll = self.random, self.queue, self.random.random()
        present = sorted(queue.queues.messages(QUEUE))
        ids = tuple(random.sample(present, min(len(present), random.randint(1, 3))))
        if roll < 0.4:
            return self.draw_call(offset)
        if roll < 0.68 and queue.out:
            one, outcome = random.choice(queue.out), random.choice(list(Outcome))
            if outcome not in STARTS:
                queue.out.remove(one)
            if outcome is Outcome.RELEASE and random.random() < 0.5:
                return c.Hold(*queue.head(one.session), QUEUE, one.id, one.token, 50)
            return c.Settle(*queue.head(one.session), QUEUE, outcome, (one.id,))
        if roll < 0.8 and self.transfers:
            numbers = (self.transfers.pop(0),)
            return c.Transferred(*random.choice([(numbers, ()), ((), numbers)]))
        head = queue.head(PUBLISHER)
        commands = [
            c.Revoke(*head, ids),
            c.Remove(*head, QUEUE, ids[:1]),
            c.Wake(*head, QUEUE, ids),
            c.Wake(*head, QUEUE, tuple(present)),
            c.Move(*head, QUEUE, ids, "", "other"),
            c.Configure(QUEUE, QueueSettings(**self.draw_settings()), queue.shard.applied),
            c.Purge(*head, QUEUE) if random.random() < 0.3 else c.Tick(),
        ]
        return random.choice(commands)

    def apply(self, *commands: Any) -> None:
        queue, departing = self.queue, self.queue.queues._state.transfers.by_number
        just_parked: set[int] = set()  # the same entry may delete these before they can be listed
        for command in commands:
            if isinstance(command, c.Transferred):
                self.finished.update(departing[number].id for number in command.done)
                returned = [departing[number] for number in command.unroutable]
                just_parked.update(x.id for x in returned if x.reason is Reason.DELIVERY_LIMIT)
            elif isinstance(command, c.Remove):
                self.finished.update(just_parked.intersection(command.ids))
        first_id = queue.next_id()
        queue.apply(*commands)
        self.transfers += [x.number for x in queue.effects if isinstance(x, e.TransferStarted)]
        refused = {each.seq for each in queue.effects if hasattr(each, "code")}
        for offset, command in enumerate(commands):
            if isinstance(command, c.Enqueue) and command.seq in refused:
                del self.calls[first_id + offset]
        self.finished.update(each.id for each in queue.out if each.ending != Ending.MERGED)
        parked, *_ = queue.queues.browse(QUEUE, MessageState.PARKED, None, 100)
        self.finished.update(each.id for each in parked)
        for pending in queue.queues.pending_finalizations.values():
            self.finished.update(pending.marked)
        for id in self.calls.keys() - self.winners.keys():
            if (fate := queue.fate(id)) is not None and fate[0] == Ending.MERGED:
                self.winners[id] = int(fate[1])
                assert self.calls[id] == self.calls[self.winners[id]] is not None
            elif fate is not None:
                self.finished.add(id)
            else:
                assert id in self.finished or queue.queues.holds(QUEUE, id), "a call was lost"

    def step(self) -> None:
        random, queue = self.random, self.queue
        queue.now_ms += random.choice([0, 0, 10, 45])
        if random.random() < 0.06:
            self.apply(self.draw_call(0), c.SessionDown(self.session))
            queue.out, self.session = [], self.session + 1
            head, window = queue.head(self.session), random.randint(1, 4)
            self.apply(c.Subscribe(*head, 1, QUEUE, window, arguments=self.arguments))
        else:
            self.apply(*map(self.draw_command, range(random.randint(1, 3))))

    def drain(self) -> None:
        queue = self.queue
        self.apply(c.Configure(QUEUE, QueueSettings(), queue.shard.applied))
        for _ in range(60):
            if not (present := tuple(sorted(queue.queues.messages(QUEUE)))):
                return
            queue.now_ms += 1000
            ids, queue.out = tuple(queue.running), []
            numbers, self.transfers = tuple(self.transfers), []
            self.apply(
                c.Settle(*queue.head(self.session), QUEUE, Outcome.ACK, ids),
                c.Transferred(numbers),
                c.Wake(*queue.head(PUBLISHER), QUEUE, present),
            )
        raise AssertionError("the queue does not drain")
