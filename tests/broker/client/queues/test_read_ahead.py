"""Tests that messages read ahead for a fast consumer are either delivered or requeued."""

import random

import pytest

from broker.client.queues.deliveries import Consumer
from broker.client.queues.read_ahead import WAIT_MS_MAX
from broker.client.session.calls import Call
from broker.wire.commands import Outcome
from tests.broker.client.model import Broker

MESSAGES = 150


def begun(shards: int = 1) -> Broker:
    broker = Broker(shards, prefetch=2)
    broker.core.consuming.set_prefetch(broker.window, 2, reads_ahead=True)
    for _ in range(MESSAGES):
        broker.publish(0)
    return broker


def exchange(broker: Broker) -> None:
    """Deliver all messages in transit and let the application acknowledge one."""
    broker.turn()
    for shard in broker.shards:
        shard.apply(1000)
        broker.deliver_replies(shard.number, 1000)
    broker.take_events()
    broker.settle(0, Outcome.ACK)


def read_ahead(broker: Broker) -> None:
    for _ in range(MESSAGES // 2):
        exchange(broker)
        if broker.window.ahead.kept:
            return
    raise AssertionError("the client never read ahead")


def check_all_come(broker: Broker) -> None:
    for _ in range(2 * MESSAGES):
        exchange(broker)
        broker.now_ms += 1
    broker.settle_down()
    assert set(map(int, broker.seen)) >= set(range(MESSAGES))


def test_buffered_messages_arrive_after_read_ahead_is_disabled() -> None:
    broker = begun()
    broker.consume(0)
    read_ahead(broker)
    broker.core.consuming.set_prefetch(broker.window, 2)
    assert not broker.window.ahead.kept
    check_all_come(broker)


def test_buffered_messages_are_released_if_broker_cancels_consumer() -> None:
    broker = begun()
    broker.consume(0)
    read_ahead(broker)
    broker.cancel_at_broker(0)
    broker.deliver_replies(0, 1)
    assert not (broker.window.ahead.kept or broker.window.credits)
    broker.consume(0)
    check_all_come(broker)


def test_no_ack_consumer_on_same_channel_gets_no_read_ahead() -> None:
    broker = begun(shards=2)
    other = Consumer(99, "q1", None, "", broker.window, no_ack=True)
    broker.core.consuming.consume(Call(), other)
    broker.consume(0)
    read_ahead(broker)
    check_all_come(broker)


@pytest.mark.slow
def test_order_survives_failovers_reconnects_and_pace_changes() -> None:
    """Queue order holds because nothing is requeued and the prefetch limit is constant."""
    for seed in range(15):
        chance, broker, order = random.Random(seed), begun(), []
        for _ in range(2 * MESSAGES):
            broker.publish(0)
        broker.consume(0)
        for what in chance.choices(
            ("turn", "apply", "hear", "take", "ack", "moment", "pause", "leader", "link"),
            (80, 80, 80, 80, 80, 2, 1, 1, 1),
            k=1600,
        ):
            amount = chance.choice((1, 2, 100))
            match what:
                case "turn":
                    broker.turn()
                case "apply":
                    broker.shards[0].apply(amount)
                case "hear":
                    broker.deliver_replies(0, amount)
                case "take":
                    had = len(broker.hands)
                    broker.take_events()
                    order += [int(delivery.payload) for delivery in broker.hands[had:]]
                case "ack":
                    broker.settle(chance.randrange(100), Outcome.ACK)
                case "moment":
                    broker.now_ms += 2
                case "pause":
                    broker.now_ms += WAIT_MS_MAX
                case "leader":
                    broker.lose_leader(0)
                case "link":
                    broker.lose_link()
        assert len(order) > MESSAGES // 2
        assert order == list(range(len(order))), f"seed {seed}"


def test_nothing_is_buffered_for_canceled_consumer() -> None:
    """The `Cancel` is lost, so the shard keeps delivering while the next consumer reads ahead."""
    broker = begun(shards=2)
    broker.consume(1)
    exchange(broker)
    broker.cancel(0)
    broker.turn()
    broker.lose_commands(1)
    broker.consume(0)
    read_ahead(broker)
    broker.publish(1)
    broker.turn()
    broker.shards[1].apply(1000)
    broker.deliver_replies(1, 1000)
    assert {each.consumer for each in broker.window.ahead.kept} == {broker.consumers[1]}
    check_all_come(broker)


def test_large_messages_are_not_read_ahead(monkeypatch: pytest.MonkeyPatch) -> None:
    """They would be delivered and requeued repeatedly."""
    monkeypatch.setattr("broker.client.queues.read_ahead.BYTES_MAX", 0)
    broker = begun()
    broker.consume(0)
    for _ in range(MESSAGES):
        exchange(broker)
        assert not (broker.window.ahead.extra or broker.window.credits[0].ending)
    monkeypatch.undo()
    for _ in range(MESSAGES):
        broker.publish(0)
    read_ahead(broker)
