"""Tests for how queue settings apply to messages whose consumers are killed."""

import subprocess
import sys
import time
import uuid
from collections.abc import Iterator

import pytest

from broker.client import Client, Delivery
from tests.end_to_end.operations import raftmq
from tests.support.cluster import Cluster, eventually, python_environment

pytestmark = pytest.mark.slow

LIMIT_S = 20.0
GRACE_S = 2.0

CONSUMER = """
import sys, time
from broker.client import Client

client = Client(sys.argv[1], grace=float(sys.argv[3]))
client.channel().consume(sys.argv[2])
print(client.next_event(20).redelivered, flush=True)
time.sleep(600)
"""


@pytest.fixture
def client(calm_cluster: Cluster) -> Iterator[Client]:
    with Client(calm_cluster.url) as client:
        yield client


def dies_with_a_message(cluster: Cluster, queue: str) -> str:
    """Kill a consumer after one delivery. Return its `redelivered` flag as a string."""
    command = [sys.executable, "-c", CONSUMER, cluster.url, queue, str(GRACE_S)]
    process = subprocess.Popen(command, stdout=subprocess.PIPE, text=True, env=python_environment())
    assert process.stdout is not None
    try:
        return process.stdout.readline().strip()
    finally:
        process.kill()
        process.wait()
        process.stdout.close()


def test_poison_message_is_parked_by_delivery_limit_policy(
    calm_cluster: Cluster, client: Client
) -> None:
    name = f"poison-{uuid.uuid4().hex[:8]}"
    client.declare_queue(name)
    policy = f"limit-{name}"
    raftmq(calm_cluster, "policy", "set", policy, f"^{name}$", "delivery-limit=1", text=True)
    client.publish(b"poison", routing_key=name)
    assert [dies_with_a_message(calm_cluster, name) for _ in range(2)] == ["False", "True"]
    eventually(lambda: client.browse(name, "parked").messages, LIMIT_S, "the message to be parked")
    (listed,) = [q for q in raftmq(calm_cluster, "queue", "list") if q["name"] == name]
    assert (listed["ready"], listed["checked_out"], listed["parked"]) == (0, 0, 1)
    assert policy in raftmq(calm_cluster, "queue", "list", text=True)
    (parked,) = raftmq(calm_cluster, "queue", "browse", name, "--state", "parked")["messages"]
    assert (parked["reason"], parked["deliveries"]) == ("delivery_limit", 2)


def test_poison_message_is_dead_lettered_with_priority_and_reason(
    calm_cluster: Cluster, client: Client
) -> None:
    name = f"poison-{uuid.uuid4().hex[:8]}"
    client.declare_queue(f"dead-{name}")
    arguments = {"x-delivery-limit": 0, "x-dead-letter-exchange": ""}
    arguments["x-dead-letter-routing-key"] = f"dead-{name}"
    client.declare_queue(name, arguments=arguments)
    client.publish(b"poison", routing_key=name, priority=7)
    assert dies_with_a_message(calm_cluster, name) == "False"
    eventually(lambda: client.browse(f"dead-{name}").messages, LIMIT_S, "the dead letter")
    (dead,) = client.browse(f"dead-{name}").messages
    assert dead.priority == 7
    assert [(death["reason"], death["queue"]) for death in dead.deaths] == [
        ("delivery_limit", name)
    ]


def test_single_active_consumer_fails_over_after_grace_period(
    calm_cluster: Cluster, client: Client
) -> None:
    name = f"single-{uuid.uuid4().hex[:8]}"
    client.declare_queue(name, arguments={"x-single-active-consumer": True})
    client.publish(b"first", routing_key=name)
    assert dies_with_a_message(calm_cluster, name) == "False"
    died = time.monotonic()
    client.channel().consume(name)
    client.publish(b"second", routing_key=name)
    found = [client.next_event(LIMIT_S) for _ in range(2)]
    assert time.monotonic() - died > GRACE_S / 2, "until then it may come back"
    payloads = [each.payload for each in found if isinstance(each, Delivery)]
    assert payloads == [b"first", b"second"]
