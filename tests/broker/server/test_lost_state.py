"""Tests for operations that outlive the in-memory state of a node, connection or leader."""

import pytest

from broker import protocol as p
from broker.errors import Code
from broker.wire.peers import Forward, Relay, decode_peer_frame
from tests.broker.delayed_frames import (
    FrameDelayer,
    balanced_cluster,
    is_from_client,
    queue_led_by,
    ready_count,
    reconnect,
)
from tests.broker.lock_cluster import LockClient, LockCluster
from tests.broker.three_nodes import drop_records


@pytest.fixture
def cluster() -> LockCluster:
    return balanced_cluster()


def publish(party: LockClient, exchange: str, key: str, body: bytes = b"x") -> p.Publish:
    return p.Publish(party.next(), exchange, key, False, 0, None, body)


def test_publish_is_confirmed_if_one_queue_is_deleted_concurrently(
    cluster: LockCluster,
) -> None:
    ann, bob = cluster.join("n1"), cluster.join("n1")
    (stays, shard), (goes, _) = (queue_led_by(cluster, ann, n) for n in ("n2", "n3"))
    for queue in (stays, goes):
        ann.ask(p.BindQueue(ann.next(), queue, "amq.fanout", ""))
    bob.send(p.DeleteQueue(bob.next(), goes))
    message = publish(ann, "amq.fanout", "")
    for _ in range(5):  # clients retry after a `Resync` and every 2 s
        ann.send(message)
        cluster.run(40)
    assert ready_count(cluster, shard) == 1
    assert message.seq in ann.answers


def test_late_confirm_from_unbound_queue_does_not_confirm_publish(
    cluster: LockCluster,
) -> None:
    ann, bob = cluster.join("n1"), cluster.join("n3")
    (stays, shard), (goes, _) = (queue_led_by(cluster, ann, n) for n in ("n2", "n3"))
    for queue in (stays, goes):
        ann.ask(p.BindQueue(ann.next(), queue, "amq.fanout", ""))
    # The publish is lost on its way to `stays` and delayed on its way to `goes`.
    way = FrameDelayer(cluster, "n1", lost=shard)
    message = publish(ann, "amq.fanout", "")
    ann.send(message)
    cluster.settle()
    bob.ask(p.UnbindQueue(bob.next(), goes, "amq.fanout", ""))
    reconnect(ann, "n3")

    def change(source: str, target: str, data: bytes) -> bytes:
        """Drop the retry to `stays` too, as if that queue's leader were about to fail."""
        if source == "n3":
            data = drop_records(
                data, lambda r: isinstance(r, Forward) and r.shard == shard and is_from_client(r)
            )
        return way.change(source, target, data)

    cluster.on_frame = change
    ann.send(message)
    cluster.settle()
    way.arrive()
    assert ready_count(cluster, shard) == 0
    assert message.seq not in ann.answers


@pytest.mark.parametrize("own", ["n1", "n2"])
def test_consumer_is_canceled_if_queue_was_deleted_while_disconnected(
    cluster: LockCluster, own: str
) -> None:
    ann, bob = cluster.join("n1"), cluster.join("n1")
    queue, shard = queue_led_by(cluster, bob, "n3")
    ann.ask(p.Consume(ann.next(), 1, queue, 10))
    cluster.lose("n1", ann.identity)
    bob.ask(p.DeleteQueue(bob.next(), queue))
    reconnect(ann, own)
    ann.ask(p.AttachSession(ann.next(), shard, (), (1,)))
    cluster.run(100)
    assert p.Cancelled(1) in ann.heard


def test_consumer_is_canceled_if_leader_fails_after_deleting_queue(
    cluster: LockCluster,
) -> None:
    ann, bob = cluster.join("n1"), cluster.join("n2")
    queue, shard = queue_led_by(cluster, bob, "n3")
    ann.ask(p.Consume(ann.next(), 1, queue, 10))
    dead: set[str] = set()

    def change(source: str, target: str, data: bytes) -> bytes:
        records = decode_peer_frame(data).records
        if source == "n3" and any(isinstance(r, Relay) for r in records):
            dead.add("n3")  # n3 has applied the deletion but not announced it
        return b"" if dead & {source, target} else data

    cluster.on_frame = change
    delete = p.DeleteQueue(bob.next(), queue)
    bob.ask(delete)
    assert dead
    cluster.run(100)
    bob.ask(delete)
    cluster.run(20)
    assert delete.seq in bob.answers
    assert any(isinstance(a, p.Resync) and a.shard == shard for a in ann.heard)
    ann.ask(p.AttachSession(ann.next(), shard, (), (1,)))
    cluster.run(100)
    assert p.Cancelled(1) in ann.heard


def test_memory_queue_deduplicates_retry_from_another_node(
    cluster: LockCluster,
) -> None:
    ann, bob = cluster.join("n1"), cluster.join("n1")
    ann.ask(p.DeclareQueue(ann.next(), "pidbox", exclusive=True))
    message = publish(bob, "", "pidbox", b"pool_grow")
    bob.ask(message)
    reconnect(bob, "n2")  # the connection broke before the confirm arrived
    bob.ask(message)
    assert ann.ask(p.DeclareQueue(ann.next(), "pidbox", exclusive=True)) == ["pidbox", 1, 0]


def test_interrupted_delete_if_empty_loses_no_message(cluster: LockCluster) -> None:
    own, other = [node for node in ("n1", "n2", "n3") if node != cluster.leader_of(0)]
    ann, bob = cluster.join(own), cluster.join(other)
    ann.ask(p.DeclareQueue(ann.next(), "q"))
    delete = p.DeleteQueue(ann.next(), "q", if_empty=True)

    def change(source: str, target: str, data: bytes) -> bytes:
        """Drop the deletion's second step, as if the node failed after the first."""
        return drop_records(
            data,
            lambda r: (
                source == own and isinstance(r, Forward) and not r.shard and is_from_client(r)
            ),
        )

    cluster.on_frame = change
    ann.ask(delete)
    cluster.run(40)
    cluster.heal()
    message = p.Publish(bob.next(), "", "q", True, 0, None, b"precious")
    bob.ask(message)
    reconnect(ann, other)
    ann.ask(delete)
    left = bob.ask(p.DeclareQueue(bob.next(), "q", passive=True))
    assert isinstance(bob.answers[message.seq], p.RefusedAnswer) or left == ["q", 1, 0]


def test_retry_of_pending_publish_is_not_rejected() -> None:
    cluster = LockCluster(
        shards=2, unconfirmed_bytes_max=1 << 20, body_bytes_max=1 << 18, header_bytes_max=1 << 12
    )
    ann = cluster.join(cluster.leader_of(1))
    ann.ask(p.DeclareQueue(ann.next(), "q"))
    messages = [publish(ann, "", "q", b"x" * (1 << 18)) for _ in range(4)]
    for message in messages * 2:  # a `Resync` of any shard makes the client resend them all
        ann.send(message)
    cluster.settle()
    assert ready_count(cluster, 1) == 4
    assert not [answer for answer in ann.heard if isinstance(answer, p.RefusedAnswer)]


def test_reused_sequence_number_is_rejected_without_crash() -> None:
    cluster = LockCluster(shards=2)
    ann = cluster.join("n1")
    ann.ask(p.DeclareQueue(ann.next(), "q"))
    message = publish(ann, "", "q")
    ann.ask(message)
    ann.ask(p.FlushCache(message.seq, "prices"))
    assert ann.last_rejection() == (
        Code.NOT_ALLOWED,
        f"seq {message.seq} was used for another operation",
    )
