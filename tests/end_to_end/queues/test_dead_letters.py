"""Tests for dead letters, scheduled messages and queue expiry while nodes are killed."""

import random
import threading
import time
from collections import Counter

import pytest

from broker.client import Client
from broker.client.queues.deliveries import Delivery
from broker.errors import NotFound
from broker.protocol import Content
from tests.support.cluster import Cluster, eventually

pytestmark = pytest.mark.slow

SOURCES = 3
EACH = 300
TTL_MS = 12_000  # the longest TTL
KILLS = 5
REJECT_S = 0.03
"""Pause after each rejection, so that rejecting takes about as long as expiring."""


def dead_letters(key: str, **arguments: object) -> dict[str, object]:
    """Return the arguments for a queue that dead-letters to the queue named `key`."""
    return {"x-dead-letter-exchange": "", "x-dead-letter-routing-key": key, **arguments}


def named(client: Client, stem: str, cluster: Cluster, apart: str, **arguments: object) -> str:
    """Declare a queue on a different shard than the queue `apart`, and return its name."""
    shard = cluster.queue(apart).shard
    for number in range(100):
        name = f"{stem}{number}"
        client.declare_queue(name, arguments=dict(arguments) or None)
        if cluster.queue(name).shard != shard:
            return name
        client.delete_queue(name)
    raise AssertionError("all names are on the same shard")


def drain(client: Client, name: str, count: int, timeout_s: float = 60.0) -> list[Delivery]:
    """Consume at least `count` messages, continuing until none arrives for a second."""
    channel, found = client.channel(), []
    channel.set_prefetch(500)
    channel.consume(name)
    ends = time.monotonic() + timeout_s
    while time.monotonic() < ends:
        event = client.next_event(1.0)
        if isinstance(event, Delivery):
            found.append(event)
            event.ack()
        elif len(found) >= count:
            break
    channel.close()
    return found


def test_dead_letters_arrive_exactly_once_while_leaders_are_killed(cluster: Cluster) -> None:
    client = Client(cluster.url, reconnect=60.0, grace=60.0, timeout=60.0).open()
    target = "dead"
    client.declare_queue(target)
    arguments = dead_letters(target)
    expiring = [named(client, f"e{n}.", cluster, target, **arguments) for n in range(SOURCES)]
    rejecting = named(client, "rejecting", cluster, target, **arguments)
    sent = Counter[bytes]()
    for name in (*expiring, rejecting):
        for number in range(EACH):
            body = f"{name} {number}".encode()
            ttl = {"ttl_ms": 1 + number * TTL_MS // EACH} if name in expiring else None
            client.publish_nowait(Content({}, {}, body), "", name, options=ttl)
            sent[body] += 1
    client.flush()

    stop = threading.Event()

    def reject() -> None:
        with Client(cluster.url, reconnect=60.0, grace=60.0, timeout=60.0) as worker:
            channel = worker.channel()
            channel.set_prefetch(50)
            channel.consume(rejecting)
            while not stop.is_set():
                event = worker.next_event(0.2)
                if isinstance(event, Delivery):
                    event.reject()
                    time.sleep(REJECT_S)

    worker = threading.Thread(target=reject)
    worker.start()
    chance = random.Random(1)
    try:
        for turn in range(KILLS):
            name = (target, *expiring, rejecting)[turn % (SOURCES + 2)]
            node = cluster.leader_of_queue(name)
            cluster.kill(node)
            time.sleep(chance.uniform(0.1, 0.8))
            cluster.restart(node)
            cluster.wait_ready()
        found = drain(client, target, sum(sent.values()))
    finally:
        stop.set()
        worker.join(60)
    arrived = Counter(delivery.content.body for delivery in found)
    lost, more = sent - arrived, arrived - sent
    assert not lost, f"{lost.total()} lost, {list(lost)[:5]}"
    assert not more, f"{more.total()} too many, {list(more)[:5]}"
    reasons = Counter(d.content.headers["x-first-death-reason"] for d in found)
    assert reasons == {"expired": SOURCES * EACH, "rejected": EACH}

    def sources_are_empty() -> bool:
        """A dead letter may be delivered before it is removed from its source queue."""
        sources = map(cluster.queue, (*expiring, rejecting))
        return all((each.ready, each.departing, each.parked) == (0, 0, 0) for each in sources)

    eventually(sources_are_empty, 30, "empty source queues")
    # Counters reset on restart, and all nodes that counted dead letters may have been killed.
    client.publish_nowait(Content({}, {}, b"late"), "", expiring[0], options={"ttl_ms": 1})
    client.flush()
    eventually(
        lambda: sum(
            node.metric("raftmq_dead_lettered_total", reason="expired") for node in cluster.nodes
        ),
        30,
        "one more dead letter to be counted",
    )
    client.close()


@pytest.mark.timing
@pytest.mark.long
def test_etas_and_ttls_survive_full_cluster_restart(cluster: Cluster) -> None:
    with Client(cluster.url, timeout=30.0) as client:
        client.declare_queue("later")
        client.declare_queue("dead")
        client.declare_queue("short", arguments=dead_letters("dead", **{"x-message-ttl": 4000}))
        due_ms = int(time.time() * 1000) + 15_000
        for number in range(100):
            options = {"not_before_ms": due_ms + number}
            client.publish_nowait(b"%d" % number, "", "later", options=options)
            client.publish_nowait(Content({}, {}, b"%d" % number), "", "short")
        client.flush()
    for node in cluster.nodes:
        cluster.kill(node)
    time.sleep(4)  # TTLs keep running while the nodes are down
    for node in cluster.nodes:
        cluster.restart(node)
    cluster.wait_ready()
    assert time.time() * 1000 < due_ms, "the machine is too slow for this test"
    assert cluster.queue("later").scheduled == 100
    with Client(cluster.url, timeout=30.0) as client:
        assert len(drain(client, "dead", 100)) == 100
        channel = client.channel()
        channel.set_prefetch(1000)
        channel.consume("later")
        late: list[float] = []
        while len(late) < 100:
            event = client.next_event(40)
            assert isinstance(event, Delivery)
            assert not event.redelivered
            late.append(time.time() * 1000 - due_ms - int(event.payload))
            event.ack()
    assert min(late) >= 0
    assert sorted(late)[50] < 1000


@pytest.mark.timing
@pytest.mark.long
def test_unused_queue_expires_and_used_queue_does_not(calm_cluster: Cluster) -> None:
    cluster = calm_cluster
    with Client(cluster.url, timeout=30.0) as client:
        for name in ("left", "renewed", "consumed"):
            client.declare_queue(name, arguments={"x-expires": 2000})
        client.channel().consume("consumed")
        began = time.monotonic()
        while time.monotonic() < began + 5:
            client.declare_queue("renewed", arguments={"x-expires": 2000})
            time.sleep(0.5)
        with pytest.raises(NotFound):
            client.declare_queue("left", passive=True)
        client.declare_queue("consumed", passive=True)
        client.delete_queue("consumed")

        def is_gone() -> bool:
            status = cluster.status(cluster.nodes[0])
            return "renewed" not in [queue.name for queue in status.queues]

        eventually(is_gone, 10, "the queue that is not renewed any more to be removed")


def test_exclusive_queue_dead_letters_expired_messages(calm_cluster: Cluster) -> None:
    with Client(calm_cluster.url, timeout=30.0) as client:
        client.declare_queue("from.memory")
        arguments = dead_letters("from.memory", **{"x-message-ttl": 500})
        name = client.declare_queue(exclusive=True, arguments=arguments).name
        for number in range(50):
            client.publish(Content({}, {}, b"%d" % number), "", name)
        found = drain(client, "from.memory", 50, 10)
        assert sorted(int(d.content.body) for d in found) == list(range(50))
        assert {d.content.headers["x-first-death-queue"] for d in found} == {name}
        assert client.declare_queue(name, passive=True).messages == 0
        client.delete_queue("from.memory")


def test_delivery_token_increases_with_each_delivery(calm_cluster: Cluster) -> None:
    with Client(calm_cluster.url, timeout=30.0) as client:
        client.declare_queue("fenced")
        client.publish(b"x", "", "fenced")
        channel, tokens = client.channel(), []
        for _ in range(3):
            delivery = channel.get("fenced")
            assert delivery is not None
            tokens.append(delivery.token)
            delivery.requeue()
        channel.consume("fenced")
        event = client.next_event(10)
        assert isinstance(event, Delivery)
        tokens.append(event.token)
        event.ack()
        client.delete_queue("fenced")
    assert tokens == sorted(set(tokens))
    assert tokens[0] > 0
