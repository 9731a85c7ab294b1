"""Tests of read-ahead, with which a worker exceeds its prefetch count for short tasks."""

from types import SimpleNamespace

import pytest
from celery import Celery
from kombu import Connection, Consumer, Producer, Queue

from kombu_transport.worker.startup import enable_read_ahead
from tests.support.cluster import Cluster, eventually


@pytest.mark.parametrize(
    ("url", "multiplier", "own", "expected"),
    [
        ("raftmq://127.0.0.1:1//", 4, {}, {"read_ahead": True}),
        ("raftmq://127.0.0.1:1//", 1, {}, {}),
        ("raftmq://127.0.0.1:1//", 4, {"read_ahead": False}, {"read_ahead": False}),
        ("memory://", 4, {}, {}),  # other transports may reject unknown options
    ],
)
def test_prefetch_multiplier_above_one_enables_read_ahead(
    url: str, multiplier: int, own: dict[str, bool], expected: dict[str, bool]
) -> None:
    app = Celery(broker=url, set_as_current=False)
    app.conf.broker_transport_options = own
    app.WorkController(prefetch_multiplier=multiplier, pool="threads", hostname="w1@test")
    assert app.conf.broker_transport_options == expected


def test_read_ahead_is_added_to_namespaced_transport_options() -> None:
    app = Celery(broker="raftmq://127.0.0.1:1//", set_as_current=False)
    django_settings = SimpleNamespace(CELERY_BROKER_TRANSPORT_OPTIONS={"session_grace": 7})
    app.config_from_object(django_settings, namespace="CELERY")
    enable_read_ahead(app, 4)
    assert app.conf.broker_transport_options == {"read_ahead": True, "session_grace": 7}


def test_read_ahead_messages_are_requeued_when_consumer_slows(single: Cluster) -> None:
    queue, got = Queue("ahead"), []
    options = {"read_ahead": True, "confirm_publish": False}
    with Connection(single.url, transport_options=options) as connection:
        channel = connection.default_channel
        producer = Producer(channel, routing_key="ahead")
        queue(channel).declare()
        for number in range(2000):
            producer.publish(number)
        channel.flush()
        consumer = Consumer(connection, queue, on_message=got.append, prefetch_count=2)
        with consumer:
            expected = iter(range(2000))

            def has_more() -> bool:
                """Acknowledge 50 messages, and return whether more than two are now in flight."""
                for _ in range(50):
                    connection.drain_events(timeout=5)
                    assert len(got) == 1
                    message = got.pop()
                    assert message.payload == next(expected)
                    message.ack()
                return single.queue("ahead").checked_out > 2

            eventually(has_more, 10, "messages in advance")
            eventually(lambda: single.queue("ahead").checked_out <= 2, 5, "their return")
            has_more()  # the requeued messages are redelivered in order
