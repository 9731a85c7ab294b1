"""Tests that a state machine and a copy restored from its snapshot behave identically.

Otherwise, replicas would diverge, and the one that differs from the majority would stop
permanently. These tests use seeded random commands; `test_states.py` checks the state machine's own
correctness.
"""

from random import Random

import pytest

from broker.core.shard.limits import Limits
from broker.core.shard.machine import ShardMachine
from broker.server.services import MACHINES
from broker.services.queues.machine import QueueMachine
from broker.wire import commands as c
from broker.wire.queues import AWAITED
from broker.wire.settings import Overflow, QueueSettings

pytestmark = pytest.mark.slow

QUEUES = (1, 2, 3)
SESSIONS = (8, 9, 10)
ENTRIES = 120


class CommandGenerator:
    """Generator of random commands, some of which refer to existing messages."""

    def __init__(self, seed: int) -> None:
        self.chance = Random(seed)
        self.now_ms = self._seq = self._consumers = 0

    def settings(self) -> QueueSettings:
        some = self.chance.choice
        return QueueSettings(
            ttl_ms=some([None, None, 10, 300]),
            length_max=some([None, None, 1, 3]),
            bytes_max=some([None, None, 15]),
            overflow=some(list(Overflow)),
            dead_exchange=some([None, "dead"]),
            delivery_limit=some([None, 0, 2]),
            expires_ms=some([None, None, 60]),
            single_active=some([False, False, True]),
            paused=some([False, False, True]),
        )

    def entry(self, machine: ShardMachine) -> list[c.AnyCommand]:
        self.now_ms += self.chance.choice([0, 0, 1, 5, 50, 400])
        return [self.command(machine) for _ in range(self.chance.choice([1, 1, 2, 3]))]

    def command(self, machine: ShardMachine) -> c.AnyCommand:
        chance, queue = self.chance, self.chance.choice(QUEUES)
        self._seq += 1
        head = (chance.choice(SESSIONS), self._seq, max(0, self._seq - 40))
        here = (
            sorted(machine[QueueMachine].view.messages(queue))
            if machine[QueueMachine].view.has_queue(queue)
            else []
        )
        some = tuple(chance.sample(here, min(len(here), 2)))
        match chance.choices(range(12), [6, 4, 2, 4, 1, 1, 1, 1, 1, 1, 2, 1])[0]:
            case 0:
                return self._publish(head)
            case 1:
                return c.Revoke(*head, tuple(chance.sample(range(1, 8), 2)))
            case 2:
                self._consumers += 1
                window = chance.choice([1, 3])
                return c.Subscribe(*head, self._consumers, queue, window, False, 0)
            case 3:
                return c.Settle(*head, queue, chance.choice(list(c.Outcome)), some)
            case 4:
                return c.QueueDrop(*head, queue)
            case 5:
                return c.QueueDrop(0, 0, 0, queue)
            case 6:
                return c.Remove(*head, queue, some)
            case 7:
                return c.Wake(*head, queue, some)
            case 8:
                return c.Move(*head, queue, some, "elsewhere", None)
            case 9:
                return c.SessionDown(head[0], moved=chance.random() < 0.5)
            case 10:
                return c.QueueCreate(queue, 0, None, self.settings())
            case _:
                return c.Configure(queue, self.settings(), self._seq)

    def _publish(self, head: tuple[int, int, int]) -> c.Enqueue:
        chance = self.chance
        options = {
            "key": chance.randrange(1, 8) | chance.choice([0, AWAITED]),
            "not_before_ms": chance.choice([None, None, self.now_ms + 20, self.now_ms + 500]),
            "ttl_ms": chance.choice([None, None, 0, 40]),
            "dead_ttl_ms": chance.choice([None, None, 40]),
        }
        known = {name: value for name, value in options.items() if value is not None}
        to = tuple(chance.sample(QUEUES, chance.choice([1, 1, 2])))
        return c.Enqueue(*head, to, "", "", chance.choice([0, 0, 5]), known, b"x" * 8)


def machine() -> ShardMachine:
    return ShardMachine(MACHINES, shard=1, shards=2, limits=Limits(), place=lambda vhost, name: 1)


@pytest.mark.parametrize("seed", range(60))
def test_restored_machine_behaves_like_original(seed: int) -> None:
    life, first, second = CommandGenerator(seed), machine(), machine()
    for index in range(1, ENTRIES):
        commands = life.entry(first)
        effects = first.apply(index, life.now_ms, commands)
        first.check()
        assert second.apply(index, life.now_ms, commands) == effects, commands
        assert second.state_hash() == first.state_hash(), commands
        if life.chance.random() < 0.2:
            second = machine()
            second.restore(first.snapshot())
