"""Tests what a full queue of unroutable tasks does with a further one."""

import pytest

from broker import protocol as p
from broker.core.metadata import routing
from broker.errors import Code, Refused
from broker.services.queues.machine import QueueMachine
from broker.services.queues.metrics import QueueCounts
from broker.services.queues.unroutable import BOUNDS
from broker.wire.queues import UNROUTABLE_TASKS
from tests.broker.services.history.task_cluster import TaskCluster


def send(client):
    client.call(lambda seq: p.Publish(seq, "tasks", "typo", False, 0, {"key": seq}, b"task"))


def filled(monkeypatch):
    monkeypatch.setitem(BOUNDS, "x-max-length", 2)
    cluster = TaskCluster()
    client = cluster.worker(queues=())
    client.call(lambda seq: p.DeclareExchange(seq, "tasks", "direct"))
    send(client), send(client)
    return cluster, client


def dropped(cluster):
    cluster.run(30)
    return sum(e.counters.of(QueueCounts).unroutable_dropped for e in cluster.engines.values())


def test_queue_that_an_earlier_release_created_rejects_new_tasks(monkeypatch):
    with monkeypatch.context() as earlier:
        earlier.setattr(routing, "UNROUTABLE_TASKS", "")
        cluster, client = filled(monkeypatch)
        send(client)
        assert dropped(cluster) == 1
    for name in list(cluster.engines):
        cluster.start(name)
    cluster.run(100)
    with pytest.raises(Refused) as raised:
        send(cluster.worker(queues=()))
    assert raised.value.code == Code.RESOURCE_EXHAUSTED
    (queue,) = cluster.leader_replica(1).machine[QueueMachine].view.all_queues()
    assert (queue.name, queue.ready) == (UNROUTABLE_TASKS, 2)


def test_only_a_policy_with_an_overflow_makes_the_queue_drop_tasks(monkeypatch):
    cluster, client = filled(monkeypatch)

    def set_policy(settings):
        client.call(lambda seq: p.SetPolicy(seq, "all", "", "queues", 0, settings))
        cluster.run(5)

    set_policy({"delivery-limit": 20})
    with pytest.raises(Refused):
        send(client)
    set_policy({"overflow": "drop-head"})
    send(client)
    assert dropped(cluster) == 1
