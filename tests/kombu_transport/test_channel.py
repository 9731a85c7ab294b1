"""Tests of channel operations on a real node: declare, publish, consume and acknowledge."""

import socket
import uuid
from collections.abc import Callable
from types import SimpleNamespace
from typing import Any

import amqp.exceptions as amqp
import pytest
from celery import Celery
from kombu import Connection, Consumer, Exchange, Message, Producer, Queue

from kombu_transport.channel import Channel
from kombu_transport.declaring import QUEUES_MIN, declare_for_worker, declare_queues
from tests.support.cluster import Cluster

Connect = Callable[..., Connection]


def drain(connection: Connection, count: int, timeout: float = 5) -> None:
    for _ in range(count):
        connection.drain_events(timeout=timeout)


def publish(queue: Queue, *bodies: Any, **options: Any) -> None:
    producer = Producer(queue.channel)
    for body in bodies:
        producer.publish(body, routing_key=queue.name, **options)


def idle(connection: Connection, timeout: float = 0.3) -> bool:
    try:
        connection.drain_events(timeout=timeout)
    except TimeoutError:
        return True
    return False


# --- declaring ----------------------------------------------------------------------------


def test_queue_declare_returns_name_and_message_and_consumer_counts(queue: Queue) -> None:
    publish(queue, 1, 2)
    channel = queue.channel
    assert channel.queue_declare(queue=queue.name, passive=True) == (queue.name, 2, 0)
    channel.basic_consume(queue.name)
    assert channel.queue_declare(queue=queue.name, passive=True, nowait=True)[2] == 1


def test_unnamed_queue_gets_generated_name(connection: Connection) -> None:
    channel = connection.default_channel
    first, second = (channel.queue_declare(exclusive=True).queue for _ in range(2))
    assert first.startswith("amq.gen-") and first != second
    unnamed = Queue("", exclusive=True)(channel)
    assert unnamed.declare().startswith("amq.gen-")


def test_channel_stays_usable_after_rejected_operation(
    connection: Connection, queue: Queue
) -> None:
    channel = queue.channel
    for refused in (
        lambda: channel.queue_declare(queue="is-not-there", passive=True),
        lambda: channel.queue_purge("is-not-there"),
        lambda: channel.exchange_declare("is-not-there", passive=True),
        lambda: channel.basic_consume("is-not-there"),
        lambda: channel.basic_get("is-not-there"),
        lambda: channel.queue_bind(queue.name, "is-not-there", "key"),
        lambda: Producer(channel).publish("x", exchange="is-not-there"),
    ):
        with pytest.raises(amqp.NotFound):
            refused()
    with pytest.raises(amqp.PreconditionFailed):
        channel.queue_declare(queue=queue.name, arguments={"x-max-length": -1})
    assert channel.connection is connection.connection
    publish(queue, "still here")
    assert queue.get().payload == "still here"


def test_exclusive_queue_is_locked_to_its_connection(
    connect: Connect, monkeypatch: pytest.MonkeyPatch
) -> None:
    name = f"mine-{uuid.uuid4().hex}"
    mine, other = connect(), connect()
    mine.default_channel.queue_declare(queue=name, exclusive=True)
    with monkeypatch.context() as patch:
        patch.setattr("kombu_transport.channel.LOCKED_S", -5.0)  # no retries: the owner is alive
        with pytest.raises(amqp.ResourceLocked) as caught:
            other.default_channel.queue_declare(queue=name, exclusive=True)
    assert caught.value.code == 405
    mine.release()
    other.default_channel.queue_declare(queue=name, exclusive=True)


def test_unsupported_exchange_type_is_rejected(connection: Connection) -> None:
    kind = "x-delayed-message"
    with pytest.raises(
        amqp.ChannelError, match=f"{kind}.*direct, fanout, headers, topic"
    ) as caught:
        connection.default_channel.exchange_declare("x", type=kind)
    assert caught.value.code == 540
    assert not connection.supports_exchange_type(kind)
    assert connection.supports_exchange_type("headers")


def test_delete_and_purge_return_message_count(connection: Connection) -> None:
    channel = connection.default_channel
    name = channel.queue_declare(queue=f"counted-{uuid.uuid4().hex}", auto_delete=False).queue
    for body in range(3):
        channel.basic_publish(channel.prepare_message(str(body)), routing_key=name)
    assert channel.queue_purge(name) == 3
    channel.basic_publish("raw", routing_key=name)
    assert channel.queue_delete(name) == 1
    assert channel.queue_delete(name) == 0


def test_bind_and_unbind_change_routing(connection: Connection, queue: Queue) -> None:
    channel = queue.channel
    exchange = f"topic-{uuid.uuid4().hex}"
    channel.exchange_declare(exchange, type="topic", auto_delete=False)
    channel.queue_bind(queue.name, exchange, "a.*")
    Producer(channel).publish("in", exchange=exchange, routing_key="a.b")
    Producer(channel).publish("out", exchange=exchange, routing_key="b.a")
    channel.queue_unbind(queue.name, exchange, "a.*")
    Producer(channel).publish("out", exchange=exchange, routing_key="a.b")
    assert queue.get().payload == "in"
    assert queue.get() is None
    channel.exchange_delete(exchange)


# --- publishing ---------------------------------------------------------------------------


def test_message_round_trips_body_headers_and_properties(
    connection: Connection, queue: Queue
) -> None:
    publish(
        queue,
        {"a": 1},
        headers={"h": [1, None, "x"]},
        priority=4,
        correlation_id="c",
        reply_to="r",
        expiration=30,
    )
    message = queue.get()
    assert message.body == '{"a": 1}' and message.payload == {"a": 1}
    assert message.headers == {"h": [1, None, "x"]}
    assert message.properties == {
        "content_type": "application/json",
        "content_encoding": "utf-8",
        "delivery_mode": 2,
        "priority": 4,
        "correlation_id": "c",
        "reply_to": "r",
        "expiration": "30000",
    }
    assert message.delivery_info == {
        "delivery_tag": message.delivery_tag,
        "redelivered": False,
        "exchange": "",
        "routing_key": queue.name,
        "message_count": 0,
        "fencing_token": message.delivery_info["fencing_token"],
    }


def test_unroutable_message_is_dropped_or_returned(connection: Connection) -> None:
    returned: list[tuple[Any, ...]] = []
    producer = Producer(connection.default_channel)
    producer.publish("x", routing_key="unbound")
    with pytest.raises(amqp.ChannelError) as caught:
        producer.publish("x", routing_key="unbound", mandatory=True)
    assert caught.value.code == 312

    producer = Producer(connection, on_return=lambda *what: returned.append(what))
    producer.publish("x", routing_key="unbound", mandatory=True)
    ((error, exchange, routing_key, message),) = returned
    assert (error.code, exchange, routing_key, message.body) == (312, "", "unbound", b"x")


def test_message_expires_after_its_expiration(connection: Connection, queue: Queue) -> None:
    publish(queue, "short", expiration=0.2)
    publish(queue, "long", expiration=60)
    with Consumer(queue.channel, [Queue("other-" + queue.name, exclusive=True)]):
        assert idle(connection, 0.6)
    assert queue.get().payload == "long"
    assert queue.get() is None


def test_batch_is_sent_when_full_or_flushed(connection: Connection, queue: Queue) -> None:
    producer = Producer(queue.channel)
    count = lambda: queue.queue_declare(passive=True).message_count  # noqa: E731
    with producer.batch(max_size=10) as batch:
        for body in range(14):
            producer.publish(body, routing_key=queue.name)
        assert count() == 10
        batch.flush()
        assert count() == 14
        producer.publish(14, routing_key=queue.name)
    assert [queue.get(no_ack=True).payload for _ in range(15)] == list(range(15))
    assert producer.supports_batch_publish


def test_failed_batch_is_discarded(connection: Connection, queue: Queue) -> None:
    producer = Producer(queue.channel)
    with pytest.raises(TypeError), producer.batch():
        producer.publish("x", routing_key=queue.name) or len(5)  # type: ignore[arg-type]
    assert queue.get() is None
    with pytest.raises(amqp.NotFound), producer.batch():
        producer.publish("x", exchange="is-not-there")


def test_flush_and_connection_release_complete_asynchronous_publishes(
    connect: Connect, queue: Queue
) -> None:
    connection = connect(confirm_publish=False)
    channel = connection.default_channel
    producer = Producer(channel)
    for body in range(1000):
        producer.publish(body, routing_key=queue.name)
    channel.flush()
    assert queue.queue_declare(passive=True).message_count == 1000
    for body in range(500):
        producer.publish(body, routing_key=queue.name)
    connection.release()
    assert queue.queue_declare(passive=True).message_count == 1500


def test_asynchronous_publish_error_is_raised_once_on_flush(connect: Connect, queue: Queue) -> None:
    connection = connect(confirm_publish=False)
    channel = connection.default_channel
    producer = Producer(channel)
    producer.publish("x", exchange="is-not-there")
    with pytest.raises(connection.recoverable_connection_errors, match="is-not-there"):
        channel.flush()
    channel.flush()
    producer.publish("x", routing_key=queue.name)
    channel.flush()
    assert queue.get().payload == "x"


# --- consuming ----------------------------------------------------------------------------


def test_drain_events_delivers_one_message_per_call(connection: Connection, queue: Queue) -> None:
    publish(queue, *range(5))
    seen: list[Any] = []
    with Consumer(queue.channel, [queue], callbacks=[lambda body, message: seen.append(body)]):
        for count in range(1, 6):
            connection.drain_events(timeout=5)
            assert seen == list(range(count))
        with pytest.raises(socket.timeout):
            connection.drain_events(timeout=0)


def test_delivery_info_reports_redelivery_and_fencing_token(
    connection: Connection, queue: Queue
) -> None:
    publish(queue, "x", priority=3)
    seen: list[Message] = []
    with Consumer(queue.channel, [queue], on_message=seen.append, tag_prefix="tag-"):
        drain(connection, 1)
        seen[0].requeue()
        drain(connection, 1)
    first, second = seen
    tag = first.delivery_info["consumer_tag"]
    assert tag.startswith("tag-")
    assert first.delivery_info == {
        "consumer_tag": tag,
        "delivery_tag": first.delivery_tag,
        "redelivered": False,
        "exchange": "",
        "routing_key": queue.name,
        "fencing_token": first.delivery_info["fencing_token"],
    }
    assert second.delivery_info["redelivered"] is True
    assert second.delivery_info["fencing_token"] > first.delivery_info["fencing_token"] > 0
    assert "fencing_token" not in second.headers, "only Celery tasks get this header"
    assert first.channel is queue.channel and second.delivery_tag != first.delivery_tag


def test_cancelling_consumer_delivers_prefetched_messages(
    connection: Connection, queue: Queue
) -> None:
    publish(queue, *range(20))
    seen: list[Any] = []
    with Consumer(queue.channel, [queue], callbacks=[lambda body, message: seen.append(body)]):
        drain(connection, 1)
    assert seen == list(range(20))


@pytest.mark.slow
def test_prefetch_limit_is_per_channel_and_changes_immediately(connect: Connect) -> None:
    connection = connect()
    channel = connection.default_channel
    queues = [Queue(exclusive=True)(channel) for _ in range(2)]
    for queue in queues:
        queue.declare()
        publish(queue, *range(20))
    seen: list[Message] = []
    channel.basic_qos(0, 3, True)
    with Consumer(channel, queues, on_message=seen.append):
        drain(connection, 3)
        assert idle(connection)
        channel.basic_qos(0, 8, True)
        drain(connection, 5)
        assert idle(connection)
        seen[0].ack()
        drain(connection, 1)
        assert idle(connection)
        assert len(seen) == 9


def test_no_ack_consumer_leaves_no_messages_in_flight(connect: Connect, queue: Queue) -> None:
    publish(queue, *range(10))
    connection = connect()
    channel = connection.channel()
    channel.basic_qos(0, 1, True)
    seen: list[Message] = []
    with Consumer(channel, [queue(channel)], on_message=seen.append, no_ack=True):
        drain(connection, 10)
    seen[0].ack()
    connection.release()
    assert queue.get() is None


def test_higher_priority_is_delivered_first(queue: Queue) -> None:
    for priority in (1, 9, 5):
        publish(queue, priority, priority=priority)
    assert [queue.get(no_ack=True).payload for _ in range(3)] == [9, 5, 1]


def test_ack_and_reject_remove_message_and_requeue_redelivers(
    connection: Connection, queue: Queue
) -> None:
    publish(queue, "ack", "reject", "requeue")
    queue.get().ack()
    queue.get().reject()
    requeued = queue.get()
    requeued.requeue()
    again = queue.get()
    assert again.payload == "requeue" and again.delivery_info["redelivered"]
    again.ack()
    with pytest.raises(again.MessageStateError):
        again.ack()
    assert queue.get() is None


def test_multiple_ack_covers_earlier_deliveries(connection: Connection, queue: Queue) -> None:
    publish(queue, *range(5))
    messages = [queue.get() for _ in range(5)]
    messages[3].ack(multiple=True)
    connection.default_channel.close()
    queue.revive(connection.channel())
    assert queue.get().payload == 4
    assert queue.get() is None


def test_unknown_delivery_tag_is_rejected(connection: Connection) -> None:
    with pytest.raises(amqp.PreconditionFailed, match="unknown delivery tag"):
        connection.default_channel.basic_ack(77)


def test_recover_requeues_all_unacknowledged_messages(connection: Connection, queue: Queue) -> None:
    publish(queue, *range(3))
    for _ in range(3):
        queue.get()
    queue.channel.basic_recover(requeue=True)
    messages = [queue.get() for _ in range(3)]
    assert [message.payload for message in messages] == [0, 1, 2]
    assert all(message.delivery_info["redelivered"] for message in messages)


def test_deleting_queue_cancels_its_consumers(connect: Connect) -> None:
    connection, other = connect(), connect()
    gone: list[str] = []
    for on_cancel in (gone.append, None):
        queue = Queue(f"going-{uuid.uuid4().hex}")(connection.default_channel)
        queue.declare()
        queue.consume("tag", lambda message: None, on_cancel=on_cancel)
        queue(other.default_channel).delete()
        if on_cancel:
            drain(connection, 1)
            assert gone == ["tag"]
        else:
            with pytest.raises(connection.recoverable_connection_errors, match="tag"):
                drain(connection, 1)


# --- closing ------------------------------------------------------------------------------


def test_closing_channel_requeues_unacknowledged_messages(
    connection: Connection, queue: Queue
) -> None:
    publish(queue, "x")
    channel = connection.channel()
    held = queue(channel).get()
    assert queue.get() is None
    channel.close()
    channel.close()
    assert channel.connection is None
    assert queue.get().payload == "x"
    for late in (
        held.ack,
        lambda: channel.basic_qos(0, 1, False),
        lambda: channel.basic_publish("x", routing_key="y"),
        lambda: channel.queue_declare(),
    ):
        with pytest.raises(connection.recoverable_connection_errors) as caught:
            late()
        assert not isinstance(caught.value, BrokenPipeError)


def test_ack_from_previous_session_raises_connection_error(
    connection: Connection, queue: Queue
) -> None:
    publish(queue, "x")
    old = queue.get()
    connection.release()
    connection.connect()
    new = queue(connection.default_channel).get()
    assert new.delivery_tag == old.delivery_tag
    with pytest.raises(connection.recoverable_connection_errors):
        old.ack()
    new.requeue()


def test_disabling_flow_is_rejected(connection: Connection) -> None:
    channel: Channel = connection.default_channel
    channel.flow(True)
    with pytest.raises(amqp.ChannelError, match="prefetch"):
        channel.flow(False)


def test_fanout_exchange_delivers_to_every_queue(connection: Connection) -> None:
    channel = connection.default_channel
    exchange = Exchange(f"all-{uuid.uuid4().hex}", type="fanout", auto_delete=True)
    queues = [Queue(exchange=exchange, exclusive=True)(channel) for _ in range(3)]
    for queue in queues:
        queue.declare()
    Producer(channel, exchange).publish("x")
    assert [queue.get(no_ack=True).payload for queue in queues] == ["x"] * 3


@pytest.mark.slow
def test_declare_queues_declares_and_binds_in_bulk(connect: Callable[..., Connection]) -> None:
    connection, name = connect(), uuid.uuid4().hex
    queues = [
        Queue(f"{name}-{number}", Exchange(f"{name}-{number % 5}"), routing_key=str(number))
        for number in range(40)
    ]
    declare_queues(connection, queues)
    declare_queues(connection, queues)
    with connect().Producer() as producer:
        for number in range(40):
            producer.publish(number, exchange=f"{name}-{number % 5}", routing_key=str(number))
    channel = connection.default_channel
    assert [channel.queue_declare(queue.name, passive=True)[1] for queue in queues] == [1] * 40
    with pytest.raises(amqp.PreconditionFailed, match=f"{name}-3"):
        declare_queues(connection, [*queues, Queue(queues[3].name, max_length=-1)])
    for queue in queues:
        channel.queue_delete(queue.name)


def test_worker_queues_are_declared_before_consuming(single: Cluster) -> None:
    name = uuid.uuid4().hex
    with Celery("many", broker=single.url, set_as_current=False) as app:
        app.conf.task_queues = [Queue(f"{name}-{number}") for number in range(QUEUES_MIN)]
        declare_for_worker(SimpleNamespace(app=app))
        with app.connection_for_read() as connection:
            channel = connection.default_channel
            for queue in app.conf.task_queues:
                assert channel.queue_declare(queue.name, passive=True) == (queue.name, 0, 0)
                channel.queue_delete(queue.name)


def test_worker_reconnects_for_a_missing_queue_only_until_it_has_consumed(connect: Connect) -> None:
    connection = connect()
    channel = connection.channel()
    channel.connection.reconnection.is_worker = True
    for name in ("unused-expiring", "used-expiring"):
        channel.queue_declare(name, auto_delete=False, arguments={"x-expires": 60_000})
    channel.basic_consume("used-expiring")
    channel.queue_declare("used-expiring", auto_delete=False, arguments={"x-expires": 60_000})
    for name, error in (("unused", amqp.RecoverableConnectionError), ("used", amqp.NotFound)):
        channel.queue_delete(f"{name}-expiring")
        with pytest.raises(error):
            channel.basic_consume(f"{name}-expiring")


def test_consumer_is_cancelled_if_its_queue_cannot_be_redeclared(connect: Connect) -> None:
    connection = connect()
    channel = connection.channel()
    channel.queue_declare("not-redeclared", auto_delete=False)
    channel.basic_consume("not-redeclared")
    channel.redeclare = lambda queue: True  # like a queue with `no_declare`
    channel.queue_delete("not-redeclared")
    with pytest.raises(connection.recoverable_connection_errors, match="cancelled consumer"):
        connection.drain_events(timeout=10)
