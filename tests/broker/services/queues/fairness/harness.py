"""A state machine with one queue that has fairness keys."""

from collections.abc import Iterator
from itertools import count
from typing import Any

import pytest

from broker.core.shard import incremental_encoding
from broker.core.shard.machine import ShardMachine
from broker.services.queues.fairness.scheduler import FairScheduler
from broker.services.queues.machine import QueueMachine
from broker.wire import commands as c
from broker.wire import effects as e
from broker.wire.commands import Outcome, command_id
from broker.wire.keys import KEY_LOGGED
from broker.wire.queues import ENDS_REMOVED, ENDS_TASKS_LOGGED
from broker.wire.settings import QueueSettings
from tests.broker.services.queues.machines import machine

QUEUE, PUBLISHER, WORKER = 1, 7, 8
ABLE = {ENDS_TASKS_LOGGED: True, ENDS_REMOVED: True}


def capture_lazily(shard: ShardMachine) -> Iterator[memoryview]:
    """Capture a small state in the way that a large one is captured."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(incremental_encoding, "PIECE_BYTES", 0)
        patch.setattr(incremental_encoding, "ITEMS_PER_PIECE", 0)
        return shard.snapshot_pieces()


class OneQueue:
    """Shard with one queue; each call applies one entry, then restores from a snapshot."""

    def __init__(self, **settings: Any) -> None:
        self.shard, self.now_ms, self._seqs = machine(), 1000, count(1)
        self.keys: dict[int, str] = {}
        self.out: list[e.Deliver] = []
        self.apply(c.QueueCreate(QUEUE, 0, None, QueueSettings(**settings)))

    def head(self, session: int = WORKER) -> tuple[int, int, int]:
        seq = next(self._seqs)
        return session, seq, seq

    def apply(self, *commands: Any) -> list[Any]:
        before, captured = self.shard.snapshot(), capture_lazily(self.shard)
        effects = self.shard.apply(self.shard.applied + 1, self.now_ms, list(commands))
        assert b"".join(captured) == before, "the entry changed a checkpoint in progress"
        self.shard.check()
        self.shard.restore(self.shard.snapshot())
        self.out += [each for each in effects if isinstance(each, e.Deliver)]
        return effects

    def publish(self, keys: Any, **options: Any) -> list[Any]:
        """Publish one message per item of `keys`, where "-" means no fairness key."""
        commands = []
        for offset, key in enumerate(keys):
            self.keys[command_id(self.shard.applied + 1, offset)] = key
            logged = options if key == "-" else {**options, KEY_LOGGED: key}
            commands.append(c.Enqueue(*self.head(PUBLISHER), (QUEUE,), "", "", 0, logged, b""))
        return self.apply(*commands)

    def subscribe(self, window: int) -> None:
        self.apply(c.Subscribe(*self.head(), 1, QUEUE, window))

    def settle(self, outcome: Outcome = Outcome.ACK) -> str:
        """Settle the oldest delivery and return its fairness key."""
        id = self.out.pop(0).id
        self.apply(c.Settle(*self.head(), QUEUE, outcome, (id,)))
        return self.keys[id]

    def work_off(self) -> str:
        return "".join(iter(lambda: self.settle() if self.out else "", ""))

    def wait(self, ms: int) -> None:
        self.now_ms += ms
        self.apply(c.Tick())

    @property
    def running(self) -> str:
        return "".join(sorted(self.keys[each.id] for each in self.out))

    @property
    def scheduler(self) -> FairScheduler | None:
        return self.shard[QueueMachine].view.scheduler_of(QUEUE)
