"""Tests for sessions that move while shards are still responding to earlier operations.

The new node has no record of an operation sent to the old node, such as how many shards must store
a publish or which steps remain. It must ignore these responses until the client resends the
operation.
"""

import pytest

from broker import protocol as p
from broker.services.locks.machine import LockMachine
from tests.broker.delayed_frames import (
    FrameDelayer,
    balanced_cluster,
    domain_led_by,
    queue_led_by,
    ready_count,
    reconnect,
)
from tests.broker.lock_cluster import LockCluster


@pytest.fixture
def cluster() -> LockCluster:
    return balanced_cluster()


@pytest.mark.parametrize("own", ["n2", "n3"])
def test_publish_is_confirmed_only_after_all_shards_store_it(
    cluster: LockCluster, own: str
) -> None:
    ann = cluster.join("n1")
    (first, shard), (second, other) = (queue_led_by(cluster, ann, n) for n in ("n2", "n3"))
    for queue in (first, second):
        ann.ask(p.BindQueue(ann.next(), queue, "amq.fanout", ""))
    way = FrameDelayer(cluster, "n1", lost=other)
    publish = p.Publish(ann.next(), "amq.fanout", "", False, 0, None, b"for both")
    ann.send(publish)
    cluster.settle()
    reconnect(ann, own)
    way.arrive()
    assert (ready_count(cluster, shard), ready_count(cluster, other)) == (1, 0)
    assert publish.seq not in ann.answers
    ann.ask(publish)
    assert isinstance(ann.answers[publish.seq], p.Confirmed)
    assert (ready_count(cluster, shard), ready_count(cluster, other)) == (1, 1)


@pytest.mark.parametrize("own", ["n2", "n3"])
def test_response_to_first_step_is_not_returned_as_operation_result(
    cluster: LockCluster, own: str
) -> None:
    ann = cluster.join("n1")
    domain, shard = domain_led_by(cluster, "n2")
    way = FrameDelayer(cluster, "n1", lost=0)
    opens = p.OpenLease(ann.next(), domain, 1, 60_000)
    ann.send(opens)
    cluster.settle()
    reconnect(ann, own)
    way.arrive()
    assert cluster.leader_replica(shard).machine[LockMachine].lease(ann.session, 1) is not None
    assert opens.seq not in ann.answers
    assert ann.ask(opens) == shard
