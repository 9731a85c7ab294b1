"""Tests that a synchronous client moves to its queue's leader and keeps its deliveries."""

import pytest

from broker.client import Client, Delivery
from tests.support.cluster import Cluster, eventually

pytestmark = pytest.mark.slow

HELD = 10


def test_client_moves_to_leader_and_fails_over_when_leader_is_killed(cluster: Cluster) -> None:
    with Client(cluster.url) as first:
        first.declare_queue("work")
        first.declare_queue("held")
    leader = cluster.leader_of_queue("work")
    own = next(node for node in cluster.nodes if node is not leader)
    with Client(f"raftmq://{own.address}//") as client:
        assert client.open().node == own.id
        for number in range(HELD):
            client.publish(b"%d" % number, routing_key="held")
        channel = client.channel()
        channel.set_prefetch(HELD)
        channel.consume("held")
        events = [client.next_event(10) for _ in range(HELD)]
        deliveries = [event for event in events if isinstance(event, Delivery)]
        assert len(deliveries) == HELD
        session, sent = client.session, 0

        def publish_until_at(leader: str) -> bool:
            nonlocal sent
            for _ in range(30):
                client.publish(b"%d" % sent, routing_key="work", timeout=20)
                sent += 1
            return client.node == leader

        def is_at_leader() -> bool:
            nonlocal leader
            leader = cluster.leader_of_queue("work")  # leadership may move to the preferred node
            return publish_until_at(leader.id)

        eventually(is_at_leader, 30, "the client is at the leader")
        assert client.resumed == 0
        cluster.kill(leader)
        others = [node.id for node in cluster.running]
        eventually(lambda: publish_until_at(client.node), 30, "published after the kill")
        assert client.node in others
        assert client.session == session
        for delivery in deliveries:
            delivery.ack()
        client.declare_queue("held", passive=True)
        assert client.next_event(0.5) is None  # nothing was redelivered
        assert client.declare_queue("held", passive=True).messages == 0
        assert client.declare_queue("work", passive=True).messages == sent
