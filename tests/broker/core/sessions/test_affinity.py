"""Tests for redirecting latency-bound clients to the node that leads their queues."""

from itertools import count

import pytest

from broker import protocol as p
from tests.broker.server.lone_node import hello
from tests.broker.three_nodes import ThreeNodes

MANY = 30
SHARDS = 4


class Publisher:
    """Publishing client connected to n1."""

    def __init__(self, **settings: int) -> None:
        self.three_nodes = ThreeNodes(shards=SHARDS, **settings)
        self.three_nodes.run(20)
        self.seqs = count(1)
        self.three_nodes.send(hello(0))

    def declare(self, *, leads: bool, exclusive: bool = False, other_than: str = "") -> str:
        """Declare a queue that n1 leads, or that another node leads if `leads` is false."""
        for number in range(100):
            name = f"q{number}"
            self.three_nodes.send(p.DeclareQueue(next(self.seqs), name, exclusive=exclusive))
            leader = self.leader(name)
            if (leader == "n1") is leads and leader != other_than:
                return name
        raise AssertionError("no such queue")

    def leader(self, queue: str) -> str:
        record = self.three_nodes.engines["n1"]._cluster.topology.queue_named("/", queue)
        assert record is not None
        return self.three_nodes.leader_of(record.shard)

    def publish(self, queue: str, times: int = MANY) -> None:
        for _ in range(times):
            self.three_nodes.send(p.Publish(next(self.seqs), "", queue, False, 0, None, b""))

    def nearer(self) -> str:
        """Return the address that the next heartbeat suggests, or an empty string."""
        self.three_nodes.told = []
        self.three_nodes.run(
            self.three_nodes.configs["n1"].beat_ms // self.three_nodes.configs["n1"].tick_ms
        )
        (beat,) = [answer for answer in self.three_nodes.told if isinstance(answer, p.Beat)]
        assert beat.serving
        return beat.nearer


@pytest.fixture
def client() -> Publisher:
    client = Publisher()
    client.nearer()
    return client


def test_client_of_one_queue_is_redirected_to_its_leader_once(client: Publisher) -> None:
    queue = client.declare(leads=False)
    client.nearer()
    client.publish(queue)
    assert client.nearer() == f"{client.leader(queue)}:7650"
    assert client.nearer() == ""


def test_client_at_queue_leader_is_not_redirected(client: Publisher) -> None:
    queue = client.declare(leads=True)
    client.nearer()
    client.publish(queue)
    assert client.nearer() == ""


def test_client_of_several_queues_is_redirected_to_most_used_leader(client: Publisher) -> None:
    one = client.declare(leads=False)
    other = client.declare(leads=False, other_than=client.leader(one))
    client.nearer()
    client.publish(one)
    client.publish(other)
    assert client.nearer() == ""
    client.publish(one, 3 * MANY)
    client.publish(other)
    assert client.nearer() == f"{client.leader(one)}:7650"


def test_low_traffic_client_is_not_redirected(client: Publisher) -> None:
    queue = client.declare(leads=False)
    client.nearer()
    client.publish(queue, 19)
    assert client.nearer() == ""


def test_high_throughput_client_is_not_redirected() -> None:
    client = Publisher(move_client_uses_max=MANY)
    queue = client.declare(leads=False)
    client.nearer()
    client.publish(queue, MANY + 1)
    assert client.nearer() == ""
    client.publish(queue, MANY)
    assert client.nearer()


def test_redirection_can_be_disabled() -> None:
    client = Publisher(move_client_uses_min=0)
    queue = client.declare(leads=False)
    client.nearer()
    client.publish(queue)
    assert client.nearer() == ""


def test_client_with_memory_queues_is_not_redirected(client: Publisher) -> None:
    queue = client.declare(leads=False)
    client.three_nodes.send(p.DeclareQueue(next(client.seqs), "mine", exclusive=True))
    client.nearer()
    client.publish(queue)
    assert client.nearer() == ""


def test_client_is_not_redirected_to_leaving_node(client: Publisher) -> None:
    queue = client.declare(leads=False)
    client.nearer()
    client.publish(queue)
    leader = client.leader(queue)
    client.three_nodes.engines["n1"]._cluster.peers[leader].leaving = True
    engine = client.three_nodes.engines["n1"]
    (local,) = engine._clients.sessions.by_session.values()
    assert engine._clients.affinity.find_better_node(local) == ""
