"""Tests that a queue is declared by one entry in shard 0 and created lazily in its shard."""

from typing import Any

import pytest

from broker import protocol as p
from broker.services.queues.machine import QueueMachine
from broker.services.queues.state_view import QueueStateView
from tests.broker.lock_cluster import SHARD, LockClient, LockCluster
from tests.broker.three_nodes import NODES


@pytest.fixture(params=NODES)
def ann(request: pytest.FixtureRequest) -> LockClient:
    """Return a client of a cluster that defers low-priority work until time advances."""
    cluster = LockCluster()
    ann = cluster.join(request.param)
    declare(ann, "first")
    cluster.run(20)
    cluster.flushes_at_once = False
    return ann


def declare(ann: LockClient, name: str, arguments: dict[str, Any] | None = None) -> tuple[Any, ...]:
    return tuple(ann.ask(p.DeclareQueue(ann.next(), name, arguments=arguments)))


def publish(ann: LockClient, queue: str) -> None:
    ann.ask(p.Publish(ann.next(), "", queue, True, 0, None, b"body"))
    assert isinstance(ann.answers[ann.seq], p.Confirmed)


def entries(ann: LockClient) -> tuple[int, int]:
    """Return the applied indexes of shard 0 and of the shard that holds the queues."""
    return ann.three_nodes.leader_replica(0).applied, ann.three_nodes.leader_replica(SHARD).applied


def machine(ann: LockClient) -> QueueStateView:
    return ann.three_nodes.leader_replica(SHARD).machine[QueueMachine].view


def test_new_queues_are_created_together_in_one_data_shard_entry(
    ann: LockClient,
) -> None:
    topology, shard = entries(ann)
    for name in "abc":
        assert declare(ann, name) == (name, 0, 0)
    assert entries(ann) == (topology + 3, shard)
    ann.three_nodes.run(1)
    assert entries(ann) == (topology + 3, shard + 1)
    assert len(list(machine(ann).queues())) == 4


def test_first_publish_creates_queue_in_same_entry(ann: LockClient) -> None:
    topology, shard = entries(ann)
    declare(ann, "q")
    publish(ann, "q")
    assert entries(ann) == (topology + 1, shard + 1)
    assert declare(ann, "q") == ("q", 1, 0)


def test_queue_pending_creation_can_be_counted_and_deleted(ann: LockClient) -> None:
    declare(ann, "counted")
    assert tuple(ann.ask(p.DeclareQueue(ann.next(), "counted", True))) == ("counted", 0, 0)
    declare(ann, "deleted")
    assert ann.ask(p.DeleteQueue(ann.next(), "deleted")) == 0
    ann.three_nodes.run(1)
    assert len(list(machine(ann).queues())) == 2


def test_policy_applies_to_queue_pending_creation(ann: LockClient) -> None:
    declare(ann, "q")
    ann.ask(p.SetPolicy(ann.next(), "short", "^q$", "queues", 0, {"max-length": 1}))
    publish(ann, "q")
    publish(ann, "q")
    assert declare(ann, "q") == ("q", 1, 0)


def test_new_leader_completes_pending_queue_creation(ann: LockClient) -> None:
    cluster = ann.three_nodes
    if cluster.leader_of(SHARD) == ann.node:
        cluster.transfer(cluster.followers()[0])
    declare(ann, "q")
    dead = cluster.leader_of(SHARD)
    del cluster.engines[dead]
    cluster.run_until(lambda: cluster.has_other_leader(dead))
    cluster.run(1)
    assert len(list(machine(ann).queues())) == 2


def test_limits_of_new_queue_are_readable_immediately(ann: LockClient) -> None:
    declare(ann, "q", {"x-running": 2})
    assert machine(ann).scheduler_of(max(machine(ann).queues())) is not None
