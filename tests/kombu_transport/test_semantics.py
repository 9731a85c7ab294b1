"""Tests of AMQP exchange, queue and message semantics through Kombu."""

import uuid
from collections.abc import Callable
from datetime import UTC, datetime, timedelta
from typing import Any

import amqp.exceptions as amqp
import pytest
from kombu import Connection, Consumer, Exchange, Message, Producer, Queue
from kombu.exceptions import OperationalError

from broker.client import Client
from broker.errors import AccessRefused, DeadlineExceeded
from kombu_transport.errors import BrokerRefused
from tests.support.cluster import Cluster, eventually

Connect = Callable[..., Connection]


def name_of(kind: str) -> str:
    return f"{kind}-{uuid.uuid4().hex}"


def declared(connection: Connection, **options: Any) -> Queue:
    """Declare a uniquely named queue, by default exclusive to the connection."""
    options.setdefault("exclusive", True)
    name = name_of("q")
    queue = Queue(name, routing_key=name, **options)(connection.default_channel)
    queue.declare()
    return queue


def bodies(queue: Queue) -> list[Any]:
    """Drain the queue and return the message payloads."""
    found = []
    while (message := queue.get(no_ack=True)) is not None:
        found.append(message.payload)
    return found


def send(queue: Queue, body: Any, **options: Any) -> None:
    Producer(queue.channel).publish(body, routing_key=queue.name, **options)


# --- exchanges ----------------------------------------------------------------------------


def test_headers_exchange_matches_all_or_any(connection: Connection) -> None:
    channel = connection.default_channel
    exchange = Exchange(name_of("headers"), type="headers", auto_delete=True)
    every, some = declared(connection), declared(connection)
    exchange(channel).declare()
    conditions = {"kind": "report", "pages": 3}
    every.bind_to(exchange, arguments={**conditions, "x-match": "all"})
    some.bind_to(exchange, arguments={**conditions, "x-match": "any"})
    producer = Producer(channel, exchange)
    producer.publish("both", headers={"kind": "report", "pages": 3, "more": None})
    producer.publish("one", headers={"kind": "report", "pages": 4})
    producer.publish("none", headers={"kind": "letter"})
    producer.publish("bare")
    assert bodies(every) == ["both"]
    assert bodies(some) == ["both", "one"]


def test_exchange_to_exchange_binding_routes_messages(connection: Connection) -> None:
    channel = connection.default_channel
    outer = Exchange(name_of("outer"), type="topic", auto_delete=False)(channel)
    inner = Exchange(name_of("inner"), type="fanout", auto_delete=False)(channel)
    outer.declare()
    inner.declare()
    queue = declared(connection)
    queue.bind_to(inner)
    inner.bind_to(outer, "log.#")
    producer = Producer(channel, outer)
    producer.publish("in", routing_key="log.error")
    producer.publish("out", routing_key="mail.error")
    assert bodies(queue) == ["in"]
    inner.unbind_from(outer, "log.#")
    producer.publish("out", routing_key="log.error")
    assert bodies(queue) == []
    with pytest.raises(amqp.NotFound):
        channel.exchange_bind(inner.name, "is-not-there", "key")
    outer.delete()
    inner.delete()


def test_alternate_exchange_receives_unroutable_messages(connection: Connection) -> None:
    """A mandatory message that the alternate exchange routes is not returned."""
    channel = connection.default_channel
    rest = Exchange(name_of("rest"), type="fanout", auto_delete=False)(channel)
    main = Exchange(
        name_of("main"),
        auto_delete=False,
        arguments={"alternate-exchange": rest.name},
    )(channel)
    rest.declare()
    main.declare()
    known, unknown = declared(connection), declared(connection)
    known.bind_to(main, "known")
    returned: list[Any] = []
    producer = Producer(connection, on_return=lambda *what: returned.append(what))

    producer.publish("lost", exchange=main.name, routing_key="other", mandatory=True)
    assert len(returned) == 1, "the alternate exchange has no queue yet"
    unknown.bind_to(rest)
    producer.publish("caught", exchange=main.name, routing_key="other", mandatory=True)
    producer.publish("straight", exchange=main.name, routing_key="known", mandatory=True)
    assert len(returned) == 1
    assert (bodies(known), bodies(unknown)) == (["straight"], ["caught"])
    main.delete()
    rest.delete()


# --- queues -------------------------------------------------------------------------------


@pytest.fixture(params=[True, False], ids=["exclusive", "durable"])
def exclusive(request: pytest.FixtureRequest) -> bool:
    """Whether the queue is exclusive (in one node's memory) rather than replicated."""
    return bool(request.param)


def test_queue_message_ttl_expires_messages(connection: Connection, exclusive: bool) -> None:
    queue = declared(connection, exclusive=exclusive, message_ttl=0.3, expires=60)
    send(queue, "gone")
    ready = lambda: queue.queue_declare(passive=True).message_count  # noqa: E731
    eventually(lambda: ready() == 0, 20, "the message to expire")
    assert bodies(queue) == []


def test_dead_letter_has_x_death_headers(connection: Connection, exclusive: bool) -> None:
    grave = declared(connection)
    queue = declared(
        connection,
        exclusive=exclusive,
        queue_arguments={"x-dead-letter-exchange": "", "x-dead-letter-routing-key": grave.name},
    )
    send(queue, "rejected", headers={"mine": 1})
    send(queue, "expired", expiration=0.1)
    queue.get().reject()
    dead = [eventually(lambda: grave.get(no_ack=True), 20, "a dead letter") for _ in range(2)]
    found = {message.payload: message.headers for message in dead}
    assert sorted(found) == ["expired", "rejected"]
    for reason, headers in found.items():
        (death,) = headers["x-death"]
        assert (death["reason"], death["queue"], death["count"]) == (reason, queue.name, 1)
        assert death["routing-keys"] == [queue.name]
        assert headers["x-first-death-reason"] == reason
    assert found["rejected"]["mine"] == 1
    queue.delete()


@pytest.mark.parametrize(
    ("overflow", "left"),
    [(None, [2, 3, 4]), ("drop-head", [2, 3, 4]), ("reject-publish", [0, 1, 2])],
)
def test_full_queue_applies_overflow_policy(
    connection: Connection, exclusive: bool, overflow: str | None, left: list[int]
) -> None:
    arguments = {} if overflow is None else {"x-overflow": overflow}
    queue = declared(connection, exclusive=exclusive, max_length=3, queue_arguments=arguments)
    for body in range(5):
        if overflow == "reject-publish" and body >= 3:
            with pytest.raises(amqp.ChannelError, match=r"limit|full|length") as caught:
                send(queue, body)
            assert caught.value.code == 506
        else:
            send(queue, body)
    assert bodies(queue) == left
    queue.delete()


def test_priorities_work_without_max_priority(connection: Connection, exclusive: bool) -> None:
    """A requeued message keeps its position."""
    queue = declared(connection, exclusive=exclusive)
    for body, priority in enumerate((0, 3, 9, 3)):
        send(queue, body, priority=priority)
    first = queue.get()
    assert first.payload == 2
    first.requeue()
    assert bodies(queue) == [2, 1, 3, 0]
    queue.delete()


def test_priority_is_capped_at_queue_max_priority(connection: Connection, exclusive: bool) -> None:
    queue = declared(connection, exclusive=exclusive, max_priority=4)
    for body, priority in enumerate((0, 4, 9, 5)):
        send(queue, body, priority=priority)
    assert bodies(queue) == [1, 2, 3, 0], "higher priorities are capped"
    queue.delete()


def test_higher_priority_consumer_receives_messages_first(connect: Connect) -> None:
    connection = connect()
    queue = declared(connection)
    seen: list[str] = []
    low, high = (connection.channel() for _ in range(2))
    for channel, label, priority in ((low, "low", 0), (high, "high", 5)):
        channel.basic_qos(0, 2, True)
        Consumer(
            channel,
            [Queue(queue.name, consumer_arguments={"x-priority": priority}, no_declare=True)],
            on_message=lambda message, label=label: seen.append(label),
        ).consume()
    for body in range(4):
        send(queue, body)
    for _ in range(4):
        connection.drain_events(timeout=5)
    assert sorted(seen[:2]) == ["high", "high"] and sorted(seen) == ["high"] * 2 + ["low"] * 2


def test_single_active_consumer_fails_over(connect: Connect) -> None:
    connection = connect()
    queue = declared(connection, queue_arguments={"x-single-active-consumer": True})
    seen: list[str] = []
    channels = [connection.channel() for _ in range(2)]
    for number, channel in enumerate(channels):
        Consumer(
            channel,
            [Queue(queue.name, no_declare=True)],
            on_message=lambda message, number=number: (seen.append(number), message.ack()),
        ).consume()
    for body in range(4):
        send(queue, body)
        connection.drain_events(timeout=5)
    assert seen == [0] * 4
    channels[0].close()
    send(queue, "x")
    connection.drain_events(timeout=5)
    assert seen[-1] == 1


@pytest.mark.parametrize(
    ("argument", "wrong"),
    [
        ("x-message-ttl", -1),
        ("x-message-ttl", "1000"),
        ("x-expires", True),
        ("x-max-length", 1.5),
        ("x-overflow", "explode"),
        ("x-dead-letter-exchange", 7),
        ("x-max-priority", -1),
        ("x-single-active-consumer", "yes"),
        ("x-deduplication-window", -5),
    ],
)
def test_invalid_queue_argument_is_rejected(
    connection: Connection, argument: str, wrong: Any
) -> None:
    channel, name = connection.default_channel, name_of("wrong")
    with pytest.raises(amqp.PreconditionFailed, match=argument):
        channel.queue_declare(name, arguments={argument: wrong})
    with pytest.raises(amqp.NotFound):
        channel.queue_declare(name, passive=True)


def test_invalid_call_does_not_affect_later_calls(connection: Connection) -> None:
    channel, name = connection.default_channel, name_of("mistakes")
    channel.queue_declare(name, durable=None, exclusive=1, auto_delete=None)
    with pytest.raises(amqp.PreconditionFailed, match="x-priority"):
        channel.basic_consume(name, arguments={"x-priority": "high"})
    with pytest.raises(BrokerRefused, match="arguments"):
        channel.queue_declare(name, arguments={"x-mine": object()})
    with pytest.raises(amqp.PreconditionFailed, match="expiration"):
        channel.basic_publish(channel.prepare_message("", properties={"expiration": "1" * 30}))
    assert channel.queue_declare(name, passive=True).queue == name


def test_unknown_queue_argument_is_accepted_and_may_differ_on_redeclare(
    connection: Connection,
) -> None:
    channel, name = connection.default_channel, name_of("kept")
    channel.queue_declare(name, arguments={"x-queue-type": "quorum", "x-mine": [1]}, exclusive=True)
    channel.queue_declare(name, arguments={"x-queue-type": "quorum"}, exclusive=True)
    (row,) = connection.connection.broker.inspect("queues", name=name)
    assert row["arguments"]["x-mine"] == [1]


# --- duplicates and redelivery ------------------------------------------------------------


def test_duplicate_is_confirmed_and_dropped(connection: Connection, exclusive: bool) -> None:
    queue = declared(connection, exclusive=exclusive)
    same = {"x-deduplication-id": "order-7"}
    send(queue, "first", headers=same)
    send(queue, "second", headers=same)
    send(queue, "other", headers={"x-deduplication-id": "order-8"})
    send(queue, "without")
    assert bodies(queue) == ["first", "other", "without"]
    send(queue, "later", headers=same)
    assert bodies(queue) == [], "also after the first one is gone"
    queue.delete()


def test_deduplication_ends_after_window(connection: Connection) -> None:
    queue = declared(connection)
    same = {"x-deduplication-id": "order-7", "x-deduplication-window": 300}
    send(queue, "first", headers=same)

    def again() -> bool:
        send(queue, "again", headers=same)
        return queue.queue_declare(passive=True).message_count > 1

    eventually(again, 20, "the window to end")
    assert bodies(queue) == ["first", "again"]


def test_invalid_deduplication_id_is_rejected(connection: Connection) -> None:
    queue = declared(connection)
    with pytest.raises(amqp.PreconditionFailed, match="x-deduplication-id"):
        send(queue, "x", headers={"x-deduplication-id": 7})
    send(queue, "the channel is as it was")
    assert bodies(queue) == ["the channel is as it was"]


def test_fencing_token_increases_with_each_delivery(single: Cluster, exclusive: bool) -> None:
    """The token also increases across consumers and sessions."""
    name, tokens = name_of("fenced"), list[int]()
    with Connection(single.url) as owner:
        owner.default_channel.queue_declare(name, exclusive=exclusive, auto_delete=False)
        queue = Queue(name, no_declare=True)(owner.default_channel)
        send(queue, "x")
        for _ in range(2):
            message = queue.get()
            tokens.append(message.delivery_info["fencing_token"])
            message.requeue()
        seen: list[Message] = []
        with Consumer(owner.channel(), [queue], on_message=seen.append) as consumer:
            owner.drain_events(timeout=5)
            consumer.channel.basic_recover(requeue=True)
            owner.drain_events(timeout=5)
            consumer.channel.close()
        tokens += [message.delivery_info["fencing_token"] for message in seen]
        assert tokens == sorted(set(tokens)) and len(tokens) == 4 and tokens[0] > 0
        if not exclusive:
            with Connection(single.url) as other:
                message = queue(other.default_channel).get()
                assert message.delivery_info["fencing_token"] > tokens[-1]
        owner.default_channel.queue_delete(name)


# --- ETA ---------------------------------------------------------------------------------


@pytest.mark.slow
@pytest.mark.timing
def test_eta_delays_message_in_exclusive_and_durable_queues(
    connect: Connect, exclusive: bool
) -> None:
    """The message is published in a batch, and doesn't block the one behind it."""
    connection = connect(eta_lead=0)
    queue = declared(connection, exclusive=exclusive)
    producer = Producer(connection.default_channel)
    due = datetime.now(UTC) + timedelta(seconds=1.5)
    headers = {"task": "add", "id": "1f0c", "eta": due.isoformat()}
    with producer.batch() as batch:
        producer.publish("later", routing_key=queue.name, headers=headers)
        producer.publish("now", routing_key=queue.name, headers={**headers, "eta": None})
        batch.flush()
    assert bodies(queue) == ["now"]
    message = eventually(lambda: queue.get(no_ack=True), 5, "the other one")
    late_s = (datetime.now(UTC) - due).total_seconds()
    assert 0 <= late_s < 1.5
    assert message.payload == "later"
    assert message.headers == {**headers, "fencing_token": message.headers["fencing_token"]}
    assert message.delivery_info["redelivered"] is False
    queue.delete()


# --- revoking -----------------------------------------------------------------------------


def test_unconfirmed_revocation_raises_and_rejected_one_is_logged(
    connection: Connection, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    """In both cases, the control message is published exactly once."""
    errors = iter((DeadlineExceeded("no response"), AccessRefused("not allowed")))

    def fail(self: Client, ids: list[str], *, timeout: float) -> None:
        raise next(errors)

    monkeypatch.setattr(Client, "revoke_tasks", fail)
    mailbox = Exchange(f"{name_of('app')}.pidbox", type="fanout", durable=False, auto_delete=True)
    worker = declared(connection, exchange=mailbox)
    control = {"method": "revoke", "arguments": {"task_id": "t1"}, "destination": None}
    producer = Producer(connection.default_channel, mailbox)
    with pytest.raises(OperationalError, match=r"task t1 .* no response"):
        producer.publish(control, retry=True)
    producer.publish(control, retry=True)
    assert bodies(worker) == [control] * 2
    (record,) = (one for one in caplog.records if one.name == "kombu_transport.channel")
    assert record.levelname == "ERROR"
    assert "task t1" in record.getMessage() and "not allowed" in record.getMessage()
