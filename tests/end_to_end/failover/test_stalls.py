"""Tests for a leader that stalls for ten seconds, through SIGSTOP or its disk.

stalls --- election timeout ---> a new leader takes over, confirms resume, clients move
       --- resumes ------------> becomes a follower; sends no stale confirm or response
"""

import socket
import time
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from broker import protocol
from broker.client import Client
from broker.wire.zmtp import encode_frame, encode_handshake
from tests.end_to_end.raw_client import RawClient, hello
from tests.end_to_end.storage.stalls import stall, stalling_cluster, unstall
from tests.end_to_end.traffic import Publisher, assert_each_once, receive
from tests.support.cluster import Cluster, ClusterNode, eventually
from tests.support.long_variants import long_case

STILL_S = 10.0
ELECTED_S = 5.0
"""Twice the maximum election timeout, to allow for a split vote, plus one second."""
ELECTION_TICKS = 40
NOTICED_S = 2.0
"""Minimum election timeout with `ELECTION_TICKS`. A stall lasts longer than this."""
MOVED_S = 8.0
"""Time for a client to detect a silent node (3.5 s), resume and get a response."""

pytestmark = pytest.mark.slow


@pytest.fixture
def cluster(tmp_path: Path) -> Iterator[Cluster]:
    with stalling_cluster(tmp_path) as cluster:
        cluster.wait_settled()
        yield cluster


def _pause(cluster: Cluster, node: ClusterNode) -> Callable[[], None]:
    cluster.pause(node)
    return lambda: cluster.resume(node)


def _stall(cluster: Cluster, node: ClusterNode) -> Callable[[], None]:
    stall(node)
    return lambda: unstall(node)


def _leader_seen_by(cluster: Cluster, nodes: list[ClusterNode], shard: int) -> str:
    """Return the leader that all of these nodes report, or "" if they disagree."""
    seen = {v.leader for node in nodes for v in cluster.status(node).shards if v.shard == shard}
    return seen.pop() if len(seen) == 1 else ""


@pytest.mark.parametrize("stop", [long_case(_pause), _stall])
@pytest.mark.timing
def test_stalled_leader_is_replaced_and_serves_nothing_stale(
    cluster: Cluster, stop: Callable[[Cluster, ClusterNode], Callable[[], None]]
) -> None:
    with Publisher(cluster.url, "work") as publisher, Client(cluster.url) as client:
        publisher.wait_more(100)
        client.declare_queue("gone")
        shard = cluster.queue("work").shard
        before = cluster.leader_of(shard)
        others = [node for node in cluster.nodes if node is not before]
        with Client(cluster.url_of(before)) as moved, RawClient(before.port) as asleep:
            moved.declare_queue("moved")
            asleep.open_session(grace_ms=60_000)
            began = time.monotonic()
            wake = stop(cluster, before)
            asleep.send_operations(
                protocol.Publish(1, "", "work", True, 0, None, b"from its sleep")
            )
            eventually(
                lambda: _leader_seen_by(cluster, others, shard) not in ("", before.id),
                ELECTED_S,
                "another leader",
            )
            moved.publish(b"moved", routing_key="moved", mandatory=True, timeout=MOVED_S)
            publisher.wait_more(100)
            client.delete_queue("gone")
            asleep.send_operations(protocol.DeclareQueue(2, "gone", passive=True))
            asleep.send_operations(protocol.FetchMessage(3, "gone"))
            eventually(lambda: time.monotonic() - began > STILL_S, STILL_S + 1, "its sleep to end")
            wake()
            answers = _all_answers(asleep)
        publisher.wait_more(50)
        cluster.wait_ready()
        confirmed = any(isinstance(a, protocol.Confirmed) and 1 in a.seqs for a in answers)
    refused = {a.seq: a.code for a in answers if isinstance(a, protocol.RefusedAnswer)}
    told = [a for a in answers if isinstance(a, protocol.Replied | protocol.Fetched)]
    assert not told, "it told of a queue that was deleted while it slept"
    assert set(refused.values()) <= {404}
    assert f"is no longer the leader of shard {shard}" in before.log()
    if stop is _stall:  # either the write thread or the event loop was blocked
        assert "has been stalled" in before.log() or "during a disk write" in before.log()
    cluster.wait_caught_up()
    assert before.running
    received = receive(cluster.url, "work", publisher.confirmed + confirmed)
    from_sleep = [item for item in received if not isinstance(item[0], int)]
    assert len(from_sleep) <= 1
    assert len(from_sleep) == 1 or not confirmed, "confirmed by a leader that was none any more"
    assert_each_once([item for item in received if item not in from_sleep], publisher.confirmed)


def test_operations_sent_by_killed_client_during_write_are_applied(tmp_path: Path) -> None:
    """After the write, the node can no longer respond but still has a frame to read."""
    with stalling_cluster(tmp_path, 1, RAFTMQ_WRITE_THREAD_US="60000000") as cluster:
        cluster.wait_ready()
        (node,) = cluster.nodes
        with Client(cluster.url) as client:
            client.declare_queue("work")
            client.publish(b"", routing_key="work")

        def frame(operation: protocol.AnyOperation) -> bytes:
            return encode_frame(protocol.encode_operations(0, [operation]))

        def publish(seq: int) -> bytes:
            return frame(protocol.Publish(seq, "", "work", True, 0, None, b""))

        def has_session() -> bool:
            return [each.connected for each in cluster.status(node).sessions] == [True]

        with socket.create_connection(("127.0.0.1", node.port)) as killed:
            killed.sendall(encode_handshake(b"DEALER") + frame(hello(grace_ms=60_000)))
            eventually(has_session, 10.0, "a session")
            stall(node)
            killed.sendall(publish(1))
            eventually(lambda: node.http("/health", 0.5)[0] == 0, 10.0, "the write")
            killed.sendall(publish(2))
        unstall(node)  # closing with unread responses has reset the connection
        eventually(lambda: cluster.queue("work").ready == 3, 10.0, "both messages")


def _all_answers(client: RawClient) -> list[protocol.AnyAnswer]:
    """Collect responses until only heartbeats have arrived for three seconds."""
    answers: list[protocol.AnyAnswer] = []
    last = time.monotonic()
    while time.monotonic() - last < 3:
        news = [a for a in client.answers(500) if not isinstance(a, protocol.Beat)]
        if news:
            last = time.monotonic()
        answers += news
    return answers


@pytest.fixture
def steady(tmp_path: Path) -> Iterator[Cluster]:
    with stalling_cluster(tmp_path, RAFTMQ_ELECTION_TICKS=str(ELECTION_TICKS)) as cluster:
        cluster.wait_settled()
        yield cluster


@pytest.mark.timing
def test_stalled_follower_disk_does_not_delay_confirms(steady: Cluster) -> None:
    cluster = steady
    with Client(cluster.url) as client:
        client.declare_queue("work")
    leader = cluster.leader_of_queue("work")
    follower = next(node for node in cluster.nodes if node is not leader)
    with Publisher(cluster.url_of(leader), "work") as publisher:
        publisher.wait_more(100)
        publisher.longest_pause_s = 0.0
        stall(follower)
        began = time.monotonic()
        eventually(lambda: time.monotonic() - began > STILL_S, STILL_S + 1, "the stall to end")
        assert publisher.longest_pause_s < NOTICED_S
        unstall(follower)
        publisher.wait_more(50)
        cluster.wait_ready()
    cluster.wait_caught_up()
    assert follower.running
    assert_each_once(receive(cluster.url, "work", publisher.confirmed), publisher.confirmed)
