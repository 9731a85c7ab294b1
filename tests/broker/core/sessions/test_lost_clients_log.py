"""Tests that the log reports only consumers that disconnected unexpectedly."""

from broker import protocol as p
from broker.wire.commands import Outcome
from tests.broker.three_nodes import CLIENT, ThreeNodes

GRACE_MS = 2000
WHO = {"program": "celery worker", "pid": "17", "hostname": "web1\nforged"}


def worker_of(three_nodes: ThreeNodes, identity: bytes) -> None:
    """Connect a worker to n1 with two of three messages in flight."""
    said = p.Hello(p.VERSION, 0, identity.ljust(16), "/", "guest", {}, GRACE_MS, WHO)
    three_nodes.send_as("n1", identity, said)
    three_nodes.run(10)
    three_nodes.send_as(
        "n1", identity, p.Describe(1, {"worker": "w1@web1"}), p.DeclareQueue(2, "tasks")
    )
    three_nodes.run(10)
    sent = [p.Publish(seq, "", "tasks", False, 0, None, b"task") for seq in (3, 4, 5)]
    three_nodes.send_as("n1", identity, *sent, p.Consume(6, 1, "tasks", 2))
    three_nodes.run(10)


def disconnect_lines(three_nodes: ThreeNodes) -> list[str]:
    three_nodes.run_until(lambda: not list(three_nodes.engines["n2"]._cluster.registry))
    three_nodes.run(1500 // 50)
    return [line for line in three_nodes.logs if "disconnected unexpectedly" in line]


def test_killed_worker_is_logged_with_requeued_count() -> None:
    three_nodes = ThreeNodes()
    worker_of(three_nodes, CLIENT)
    three_nodes.lose("n1", CLIENT)
    (line,) = disconnect_lines(three_nodes)
    who = "w1@web1 (celery worker), process 17 on web1\\nforged"
    assert line == f"n1: {who}, disconnected unexpectedly; 2 messages were requeued"


def test_log_distinguishes_lost_running_tasks_from_requeued_messages() -> None:
    three_nodes = ThreeNodes()
    worker_of(three_nodes, CLIENT)
    first = next(m for m in three_nodes.told if isinstance(m, p.MessageDelivery))
    begins = p.SettleMessages(7, first.shard, first.queue, int(Outcome.BEGUN), (first.id,))
    three_nodes.send_as("n1", CLIENT, begins)
    three_nodes.run(10)
    three_nodes.lose("n1", CLIENT)
    (line,) = disconnect_lines(three_nodes)
    assert line.endswith("unexpectedly; 2 messages were requeued, 1 running task was lost")


def test_worker_lost_with_its_node_is_logged() -> None:
    three_nodes = ThreeNodes()
    worker_of(three_nodes, CLIENT)
    del three_nodes.engines["n1"]
    (line,) = disconnect_lines(three_nodes)
    assert line.endswith("forged, disconnected unexpectedly; 2 messages were requeued")


def test_node_without_all_shards_logs_no_message_count() -> None:
    three_nodes = ThreeNodes(nodes=("n1", "n2", "n3", "n4", "n5"), shards=6)
    worker_of(three_nodes, CLIENT)
    three_nodes.lose("n1", CLIENT)
    (line,) = disconnect_lines(three_nodes)
    assert line.endswith("forged, disconnected unexpectedly")


def test_clean_disconnect_and_lost_publisher_are_not_logged() -> None:
    three_nodes = ThreeNodes()
    worker_of(three_nodes, CLIENT)
    three_nodes.send_as("n1", CLIENT, p.Goodbye())
    assert disconnect_lines(three_nodes) == []
    said = p.Hello(p.VERSION, 0, b"a publisher     ", "/", "guest", {}, GRACE_MS, WHO)
    three_nodes.send_as(
        "n1", b"publisher", said, p.Publish(1, "", "tasks", False, 0, None, b"task")
    )
    three_nodes.run(10)
    three_nodes.lose("n1", b"publisher")
    assert disconnect_lines(three_nodes) == []
