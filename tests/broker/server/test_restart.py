"""Tests that restarting from a checkpoint gives the same state as applying every entry."""

import copy

import pytest

from broker import protocol as p
from broker.config import Config
from broker.core.metadata.machine import MetadataMachine
from broker.errors import Code
from broker.services.queues.machine import QueueMachine
from tests.broker.server.lone_node import CLIENT, LoneNode, hello

CONFIG = Config(shards=2, replay_commands_max=2, log_bytes_max=1 << 10)


def wait(node: LoneNode, ticks: int = 60) -> list[p.AnyAnswer]:
    """Advance the node by `ticks` ticks and return the responses sent to the client."""
    told: list[p.AnyAnswer] = []
    for _ in range(ticks):
        node.now_ms += CONFIG.tick_ms
        node.engine.tick(node.now_ms)
        told += node.turns()
    return told


def welcome(answers: list[p.AnyAnswer]) -> p.Welcome:
    (found,) = [answer for answer in answers if isinstance(answer, p.Welcome)]
    return found


@pytest.fixture(autouse=True)
def checkpoints_whenever_something_was_applied(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("broker.core.shard.checkpoints.LOG_PER_STATE", 0)


def filled() -> LoneNode:
    """Return a node with a checkpoint of each shard, ten messages and an exclusive queue."""
    node = LoneNode(CONFIG)
    welcome(node.send(hello(0)))
    node.send(p.DeclareQueue(1, "q"))
    node.send(p.DeclareQueue(2, "mine", exclusive=True))
    for number in range(10):
        node.send(p.Publish(10 + number, "", "q", False, 0, None, b"%d" % number + bytes(200)))
    wait(node)
    for storage in node.disk.storages.values():
        assert storage.checkpoint is not None
        assert storage.checkpoint.index == storage.last_index() == storage.first_index() - 1
    return node


def test_restarted_node_has_same_state_and_messages() -> None:
    node = filled()
    node.send(p.Publish(20, "", "q", False, 0, None, b"last"))
    states = {n: shard.machine.state_hash() for n, shard in node.engine.shards.items()}
    applied = {n: shard.applied for n, shard in node.engine.shards.items()}

    again = LoneNode(CONFIG, node.disk)
    for number, shard in again.engine.shards.items():
        # The new term's first entry is empty, and the limits are already in the checkpoint.
        assert shard.applied == applied[number] + 1
        assert shard.machine.state_hash() == states[number]
    other_hello = p.Hello(p.VERSION, 0, b"another secret!!", "/", "guest", {}, 0, {})
    welcome(again.send(other_hello))
    deliveries = [
        answer.payload[:4].rstrip(b"\0")
        for answer in again.send(p.Consume(1, 1, "q", 100))
        if isinstance(answer, p.MessageDelivery)
    ]
    assert deliveries == [b"%d" % number for number in range(10)] + [b"last"]


@pytest.mark.slow
def test_restart_works_at_every_stage_of_checkpoint_and_compaction() -> None:
    node = filled()
    node.send(p.Publish(20, "", "q", False, 0, None, b"last"))
    state = node.engine.shards[1].machine.state_hash()
    between = 0
    for _ in range(40):
        disk = copy.deepcopy(node.disk)
        mark = disk.storages[1].checkpoint
        assert mark is not None
        between += mark.index > disk.storages[1].first_index() - 1
        again = LoneNode(CONFIG, disk)
        assert again.engine.shards[1].machine.state_hash() == state
        wait(node, 1)
    assert 0 < between < 40


def test_memory_queue_exists_before_its_session_reconnects() -> None:
    node = filled()
    again = LoneNode(CONFIG, node.disk)
    other_hello = p.Hello(p.VERSION, 0, b"another secret!!", "/", "guest", {}, 0, {})
    welcome(again.send(other_hello))
    again.send(p.Publish(1, "", "mine", True, 0, None, b"reply"))
    assert [queue.ready for queue in again.engine.status().queues if queue.name == "mine"] == [1]


def test_client_is_notified_if_snapshot_lacks_its_session() -> None:
    """The snapshot replaces the log entries that would have ended the session."""
    node = LoneNode(CONFIG)
    zero = node.engine.shards[0].machine
    without = zero.snapshot()
    welcome(node.send(hello(0)))
    node.send(p.DeclareQueue(1, "mine", exclusive=True))
    zero.restore(without)
    node.engine._metadata.on_snapshot_restored()
    assert [a.code for a in node.turns() if isinstance(a, p.Denied)] == [Code.SESSION_EXPIRED]
    assert not node.engine._clients.sessions.by_session
    assert not list(node.engine._cluster.memory.machine[QueueMachine].view.queues())


def test_session_is_dropped_if_snapshot_assigns_it_to_another_node() -> None:
    node = LoneNode(CONFIG)
    session = welcome(node.send(hello(0))).session
    zero = node.engine.shards[0].machine
    record = zero[MetadataMachine].registry.get(session)
    assert record is not None
    with_it = zero.snapshot()
    zero.restore(with_it.replace(b"\xa2n1", b"\xa2n9"))
    node.engine._metadata.on_snapshot_restored()
    node.engine.client_frames()
    assert session not in node.engine._clients.sessions.by_session
    assert CLIENT not in node.engine._clients.sessions.by_identity
