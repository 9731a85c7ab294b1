"""Randomized tests of `ClientCore` against real state machines over a lossy network.

The application must receive every message exactly once, unless it was requeued, and in the order in
which it was assigned to its consumer. It must never hold more than the prefetch limit.

The runs are long and seeded because failures take dozens of round trips to appear.
"""

import random

import pytest

from broker.client.queues import handover
from broker.client.queues.read_ahead import WAIT_MS_MAX
from broker.services.queues.machine import QueueMachine
from broker.wire.commands import Outcome
from tests.broker.client.model import Broker

pytestmark = pytest.mark.slow

STEPS = 400
WEIGHTS = {
    "publish": 12,
    "turn": 25,
    "apply": 25,
    "hear": 25,
    "events": 15,
    "ack": 10,
    "requeue": 5,
    "time": 3,
    "lose leader": 1,
    "lose commands": 1,
    "lose link": 1,
    "cancel": 0.5,
    "broker cancel": 0.5,
    "consume": 1,
    "prefetch": 1,
}
FAST = (
    WEIGHTS
    | dict.fromkeys(("turn", "apply", "hear", "events", "ack"), 80)
    | {"publish": 1, "time": 0, "moment": 2, "pause": 1}
)
"""Step weights for a consumer that is fast most of the time."""


def step(broker: Broker, what: str, chance: random.Random) -> None:
    number = chance.randrange(len(broker.shards))
    amount = chance.choice((1, 2, 100))
    match what:
        case "publish":
            broker.publish(number, priority=amount % 2)
        case "turn":
            broker.turn()
        case "apply":
            broker.shards[number].apply(amount)
        case "hear":
            broker.deliver_replies(number, amount)
        case "ack":
            broker.settle(chance.randrange(100), Outcome.ACK)
        case "requeue":
            broker.settle(chance.randrange(100), Outcome.REQUEUE)
        case "events":
            broker.take_events()
        case "time":
            broker.now_ms += 1000
        case "moment":
            broker.now_ms += 2
        case "pause":
            broker.now_ms += WAIT_MS_MAX
        case "lose leader":
            broker.lose_leader(number)
        case "lose commands":
            broker.lose_commands(number)
        case "lose link":
            broker.lose_link()
        case "cancel":
            broker.cancel(chance.randrange(100))
        case "broker cancel":
            broker.cancel_at_broker(chance.randrange(100))
        case "consume":
            broker.consume(number)
        case "prefetch":
            limit = max(chance.randrange(1, 6), broker.window.unsettled)
            reads_ahead = broker.window.ahead.allowed
            broker.core.consuming.set_prefetch(broker.window, limit, reads_ahead)
        case _:
            raise AssertionError(what)


@pytest.mark.parametrize("block", range(6))
def test_every_message_is_delivered_once(block: int) -> None:
    for seed in range(block * 25, block * 25 + 25):
        run(seed)


def test_read_ahead_respects_prefetch_limit() -> None:
    """The client buffers extra messages for a fast consumer and requeues them if it slows."""
    kept = [run(seed, fast=True) for seed in range(30)]
    assert sum(map(bool, kept)) > 15


def test_read_ahead_of_short_tasks_delivers_every_message_once(monkeypatch) -> None:
    monkeypatch.setattr(handover, "PAUSE_MS", 0)  # little time passes between requeues
    kept = [run(seed, fast=True, short=True) for seed in range(15)]
    assert sum(map(bool, kept)) > 7


def run(seed: int, *, fast: bool = False, short: bool = False) -> int:
    """Run one seed and return the peak number of messages buffered by read-ahead."""
    chance = random.Random(seed)
    shards = 1 if fast and not short else chance.randrange(1, 4)
    broker = Broker(shards, prefetch=chance.randrange(1, 6))
    broker.window.ahead.allowed = fast and not short
    broker.window.ahead.is_pool = short
    for number in range(shards):
        broker.consume(number)
    for number in range(500 if fast else 0):
        broker.publish(number % shards)
    choices, kept = FAST if fast else WEIGHTS, 0
    names, weights = list(choices), list(choices.values())
    try:
        for what in chance.choices(names, weights, k=4 * STEPS if fast else STEPS):
            step(broker, what, chance)
            kept = max(kept, len(broker.window.ahead.kept))
        for number in range(shards):
            broker.consume(number)
        for _ in range(3 * broker.published + 60):
            broker.settle_down()
            broker.settle(0, Outcome.ACK)
        assert all(call.done and call.error is None for _, call in broker.confirmed)
        assert set(broker.seen) == {payload for payload, _ in broker.confirmed}
        for shard in broker.shards:
            assert shard.machine[QueueMachine].view.counts(broker.uid(shard.number))[:2] == (0, 0)
        return kept
    except AssertionError as error:
        raise AssertionError(f"seed {seed}: {error}") from error
