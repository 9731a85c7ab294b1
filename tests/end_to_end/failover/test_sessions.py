"""Tests that in-flight messages survive node failures and are requeued at session end."""

import ctypes
import signal
import subprocess
import sys
import time
from collections.abc import Callable
from contextlib import ExitStack
from subprocess import PIPE

import pytest

from broker.client import Channel, Client, Delivery
from tests.support.cluster import Cluster, ClusterNode, eventually

HELD = 20
COUNT = 60

pytestmark = pytest.mark.slow


def kill(cluster: Cluster, node: ClusterNode) -> None:
    cluster.kill(node)


def pause(cluster: Cluster, node: ClusterNode) -> None:
    cluster.pause(node)


def take(client: Client, count: int, timeout_s: float = 15.0) -> list[Delivery]:
    """Return up to `count` deliveries without acknowledging them."""
    taken: list[Delivery] = []
    ends = time.monotonic() + timeout_s
    while len(taken) < count and time.monotonic() < ends:
        event = client.next_event(0.5)
        if isinstance(event, Delivery):
            taken.append(event)
    return taken


@pytest.mark.parametrize("lose", [kill, pause])
def test_in_flight_deliveries_survive_loss_of_clients_node(
    cluster: Cluster, lose: Callable[[Cluster, ClusterNode], None]
) -> None:
    with Client(cluster.url) as client:
        client.declare_queue("work")
        for number in range(COUNT):
            client.publish_nowait(b"%d" % number, routing_key="work")
        client.flush()
        channel = client.channel()
        channel.set_prefetch(HELD)
        channel.consume("work")
        held = take(client, HELD)
        assert len(held) == HELD

        own = cluster.node(client.node)
        session = client.session
        lose(cluster, own)
        client.publish(b"%d" % COUNT, routing_key="work", timeout=20)
        assert client.node != own.id
        assert client.session == session

        for delivery in held:
            delivery.ack()
        rest = []
        while len(rest) < COUNT + 1 - HELD:
            new = take(client, 1)
            assert new, f"only {len(rest)} of {COUNT + 1 - HELD} came"
            new[0].ack()
            rest += new
        got = [int(delivery.payload) for delivery in held + rest]
        assert got == list(range(COUNT + 1))
        assert not any(delivery.redelivered for delivery in held + rest)
        assert take(client, 1, timeout_s=1.0) == []
        channel.close()


def test_plaintext_client_keeps_its_session_while_c_code_holds_the_gil(cluster: Cluster) -> None:
    with Client(cluster.url) as client:
        client.declare_queue("work")
        client.publish(b"task", routing_key="work")
        client.channel().consume("work")
        (delivery,) = take(client, 1)
        session = client.session
        ctypes.PyDLL(None).sleep(11)  # longer than the 3 s of silence plus the grace period
        queue = cluster.queue("work")
        assert (queue.ready, queue.checked_out) == (0, 1)
        delivery.ack()
        eventually(lambda: cluster.queue("work").checked_out == 0, 15, "the acknowledgement")
        assert client.session == session


def test_resumed_node_does_not_delete_reply_queue_of_client_that_failed_over(
    cluster: Cluster,
) -> None:
    """A reply queue moves with its session. The old node drops only its own copy."""
    with Client(cluster.url) as client:
        client.declare_queue("replies", exclusive=True, auto_delete=True)
        client.channel().consume("replies")
        own = cluster.node(client.node)
        cluster.pause(own)
        eventually(lambda: client.node != own.id, 15, "the client to move")
        client.publish(b"1", routing_key="replies", timeout=20)
        cluster.resume(own)
        cluster.wait_ready()
        cluster.wait_caught_up()
        ends = time.monotonic() + 2.5  # longer than the broker's maintenance interval
        seen = []
        while time.monotonic() < ends:
            event = client.next_event(0.1)
            if event is not None:
                seen.append(event)
        client.publish(b"2", routing_key="replies", mandatory=True)
        seen += take(client, 1)
        assert [getattr(event, "payload", event) for event in seen] == [b"1", b"2"]


def test_messages_are_requeued_on_close_or_after_grace_period(
    calm_cluster: Cluster,
) -> None:
    url = calm_cluster.url
    with Client(url, grace=2.0) as other:
        other.declare_queue("handed")
        channel = other.channel()

        other.publish(b"0", routing_key="handed")
        polite = Client(url, grace=60.0)
        first = polite.channel().get("handed")
        assert first is not None
        polite.close()
        again = wait_get(channel, "handed")  # long before the grace period ends
        assert (again.payload, again.redelivered) == (b"0", True)

        again.ack()

        other.publish(b"1", routing_key="handed")
        rude = Client(url, grace=2.0)
        second = rude.channel().get("handed")
        assert second is not None
        began = time.monotonic()
        rude.collect()  # drop the client without notifying the broker
        again = wait_get(channel, "handed")
        assert 1.0 < time.monotonic() - began < 12.0
        assert (again.payload, again.redelivered) == (b"1", True)


def wait_get(channel: Channel, queue: str, timeout_s: float = 15.0) -> Delivery:
    """Poll a queue until it returns a message."""
    delivery = eventually(lambda: channel.get(queue), timeout_s, f"a message in {queue!r}")
    assert delivery is not None
    return delivery


HOLDS_MESSAGE = """
import sys
from raftmq import Client
client = Client(sys.argv[1], grace=1.0, silence_grace=600.0)
print(client.channel().get(sys.argv[2]).payload.decode(), flush=True)
sys.stdin.read()
"""


@pytest.mark.skipif(sys.platform != "linux", reason="needs PID namespaces")
def test_crash_is_detected_although_clients_node_never_saw_it(cluster: Cluster) -> None:
    node = cluster.nodes[0]
    with Client(cluster.url_of(cluster.nodes[1])) as other, ExitStack() as stack:
        holders = {}
        for queue in "suspended", "killed":
            other.declare_queue(queue)
            other.publish(b"held", routing_key=queue)
            command = [sys.executable, "-c", HOLDS_MESSAGE, cluster.url_of(node), queue]
            holders[queue] = holder = subprocess.Popen(command, stdin=PIPE, stdout=PIPE)
            stack.enter_context(holder)
            stack.callback(holder.kill)
            assert holder.stdout.readline() == b"held\n"
        for holder in holders.values():
            holder.send_signal(signal.SIGSTOP)
        cluster.kill(node)
        holders["killed"].kill()
        holders["killed"].wait()

        channel = other.channel()
        assert wait_get(channel, "killed", 30).redelivered
        assert channel.get("suspended") is None
