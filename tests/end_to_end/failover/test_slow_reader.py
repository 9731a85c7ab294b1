"""Tests that a consumer that stops reading does not affect other clients."""

import time
from collections.abc import Iterator
from pathlib import Path

import pytest

from broker import protocol
from broker.client import Client, Delivery
from tests.end_to_end.raw_client import RawClient
from tests.support.cluster import Cluster, ClusterNode, eventually

BODY = b"x" * (32 << 10)
COUNT = 6000
"""Number of messages: 188 MiB in total, far above the limit on unread data."""
UNREAD_MB = 8
MEMORY_MB = 100
"""Allowed memory growth, for unread frames, one loop iteration and the allocator."""

pytestmark = pytest.mark.slow


@pytest.fixture
def cluster(tmp_path: Path) -> Iterator[Cluster]:
    settings = {
        "RAFTMQ_UNREAD_BYTES_MAX": str(UNREAD_MB << 20),
        "RAFTMQ_BODY_BYTES_MAX": str(1 << 20),
        "RAFTMQ_CACHE_BYTES_MAX": str(4 << 20),
    }
    with Cluster(tmp_path, settings=settings) as cluster:
        cluster.wait_settled()
        yield cluster


def _mb(node: ClusterNode) -> float:
    """Return a node's anonymous memory in MiB, which excludes the mapped data file."""
    assert node.process is not None
    status = Path(f"/proc/{node.process.pid}/status").read_text()
    return int(status.partition("RssAnon:")[2].split()[0]) / 1024


@pytest.mark.timing
def test_stalled_consumer_uses_bounded_memory_and_its_messages_are_requeued(
    cluster: Cluster,
) -> None:
    with Client(cluster.url) as client:
        client.declare_queue("slow")
        client.declare_queue("calm")
        leader = cluster.leader_of_queue("slow")
        others = [node for node in cluster.nodes if node is not leader]
        with RawClient(leader.port, unread_frames_max=1) as deaf:
            deaf.open_session(grace_ms=1000)
            deaf.send_operations(protocol.Consume(1, 1, "slow", 65_535))
            eventually(lambda: cluster.queue("slow").consumers == 1, 10, "its consumer")
            before, highest, longest = _mb(leader), 0.0, 0.0
            for number in range(COUNT):
                client.publish_nowait(BODY, routing_key="slow")
                if number % 200 == 199:
                    client.flush()
                    began = time.monotonic()
                    client.publish(b"calm", routing_key="calm")
                    longest = max(longest, time.monotonic() - began)
                    highest = max(highest, _mb(leader))
            assert highest - before < MEMORY_MB
            assert longest < 2.0, "others wait for one that does not read"
            eventually(
                lambda: (seen := cluster.queue("slow")).ready == COUNT and not seen.consumers,
                20,
                "its session to end and its messages to come back",
            )
        assert "is not reading" in leader.log()
        assert leader.running
        assert all(node.running for node in others)
        channel = client.channel()
        channel.set_prefetch(100)
        channel.consume("slow")
        got = 0
        ends = time.monotonic() + 60
        while got < COUNT and time.monotonic() < ends:
            event = client.next_event(1)
            if isinstance(event, Delivery):
                got += 1
                event.ack()
        assert got == COUNT
