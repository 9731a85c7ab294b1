"""Tests that a leader paces deliveries even if a consumer has a large prefetch window."""

import pytest

from broker import protocol as p
from broker.services.queues import pacing
from broker.wire.commands import Outcome
from broker.wire.pressure import MEMORY, Gauge
from tests.broker.services.history.task_cluster import TaskCluster
from tests.broker.small_disks import publish

BODY = bytes(300_000)


@pytest.fixture
def cluster(monkeypatch):
    monkeypatch.setattr(pacing, "TICK_BYTES_MAX", 2 * len(BODY))
    return TaskCluster()


def consumer_of_backlog(cluster, count=10):
    client = cluster.worker(queues=())
    client.call(lambda seq: p.DeclareQueue(seq, "large"))
    for number in range(count):
        client.call(publish("large", BODY, number=number))
    client.call(lambda seq: p.Consume(seq, 1, "large", 100))
    return client


def numbers(client):
    return [p.headers_of(each.payload)["number"] for each in client.deliveries()]


def test_deliveries_are_spread_over_ticks_in_order(cluster):
    other = cluster.worker()
    client = consumer_of_backlog(cluster)
    assert numbers(client) == [0, 1]
    assert len(other.get(3)) == 3, "small messages of others do not wait"
    cluster.run(1)
    assert numbers(client) == [0, 1, 2, 3]
    cluster.run(3)
    assert numbers(client) == list(range(10))


def test_client_that_does_not_read_delays_only_itself(cluster):
    leader = cluster.leader_of(1)
    memory = Gauge(resource=MEMORY, capacity=100 << 20, free=90 << 20, reserve=1)
    cluster.engines[leader].note_resources([memory])
    stuck, other = cluster.worker(leader, queues=("a",)), cluster.worker(leader, queues=("b",))
    cluster.engines[leader]._cluster.unsent_bytes = lambda: {stuck.identity: 5 << 20}
    for number in range(4):
        for queue in "ba":
            other.call(publish(queue, BODY, number=number))
        cluster.run(1)
    assert (numbers(stuck), numbers(other)) == ([0], [0, 1, 2, 3])
    cluster.engines[leader]._cluster.unsent_bytes = dict
    cluster.run(3)
    assert numbers(stuck) == [0, 1, 2, 3]


def test_paced_delivery_from_deleted_queue_is_dropped(cluster):
    client = consumer_of_backlog(cluster)
    client.call(lambda seq: p.DeleteQueue(seq, "large"))
    cluster.run(10)
    assert numbers(client) == [0, 1]


def test_new_leader_requests_resync_until_client_has_all_deliveries(cluster):
    client = consumer_of_backlog(cluster, 8)
    cluster.run(5)
    client.heard.clear()
    cluster.transfer(cluster.followers()[0])
    for count in (2, 4, 6, 8):
        cluster.run(5)
        assert any(isinstance(each, p.Resync) and each.shard == 1 for each in client.heard)
        client.heard[:] = client.deliveries()
        held = tuple((each.queue, each.id) for each in client.heard)
        client.call(lambda seq, held=held: p.AttachSession(seq, 1, held))
        replies = [each.value for each in client.heard if isinstance(each, p.Replied)]
        assert replies == (["incomplete"] if count < 8 else [])
        assert numbers(client) == list(range(count))
    client.settle(client.deliveries(), Outcome.ACK)
