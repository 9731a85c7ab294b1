"""Tests for the order of sends, writes and applies within a loop iteration."""

from collections.abc import Sequence

import pytest

from broker import protocol as p
from broker.wire.commands import Outcome
from broker.wire.peers import RaftRecord, decode_peer_frame
from raftlog.messages import AppendReply, AppendRequest, decode_message
from raftlog.write import GroupWrite
from tests.broker.server.lone_node import CLIENT, hello
from tests.broker.three_nodes import ThreeNodes


def test_follower_replies_to_append_before_applying() -> None:
    three_nodes = ThreeNodes()
    three_nodes.send(hello(0))
    three_nodes.send(p.DeclareQueue(1, "q"))
    told: list[tuple[str, int]] = []  # (follower, index in its reply)
    late: list[tuple[int, int]] = []  # (applied index, known commit index)
    commits: dict[str, int] = {}

    def overhear(source: str, target: str, frame: bytes) -> bytes:
        for record in decode_peer_frame(frame).records:
            if isinstance(record, RaftRecord) and record.group == 1:
                message = decode_message(record.message)
                if isinstance(message, AppendRequest):
                    commits[target] = message.commit
                elif isinstance(message, AppendReply) and source in commits:
                    told.append((source, message.index))
                    late.append((three_nodes.engines[source].shards[1].applied, commits[source]))
        return frame

    three_nodes.on_frame = overhear
    for seq in range(2, 6):
        three_nodes.send(p.Publish(seq, "", "q", False, 0, None, b"body"))
    assert {name for name, _ in told} == set(three_nodes.engines) - {three_nodes.leader_of(1)}
    assert late
    assert all(applied < commit for applied, commit in late), late


def test_confirm_does_not_wait_for_write_of_later_entries(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    three_nodes = ThreeNodes(shards=4)
    three_nodes.send(hello(0))
    shard, queue = 0, ""
    for number in range(100):
        queue = f"q{number}"
        three_nodes.send(p.DeclareQueue(1 + number, queue))
        record = three_nodes.engines["n1"]._cluster.topology.queue_named("/", queue)
        assert record is not None
        shard = record.shard
        if three_nodes.leader_of(shard) == "n1":
            break
    first, second = (p.Publish(seq, "", queue, False, 0, None, b"") for seq in (1001, 1002))
    confirmed: list[tuple[int, ...]] = []  # publishes confirmed at each write of entries
    disk, injected = three_nodes.disks["n1"], False
    write = disk.write

    def writing(batch: Sequence[GroupWrite]) -> None:
        if any(each.group == shard and each.entries for each in batch):
            told = [each.seqs for each in three_nodes.told if isinstance(each, p.Confirmed)]
            confirmed.append(tuple(seq for seqs in told for seq in seqs))
        write(batch)

    def overhear(source: str, target: str, frame: bytes) -> bytes:
        nonlocal injected
        for record in decode_peer_frame(frame).records:
            if injected or target != "n1" or not isinstance(record, RaftRecord):
                continue
            if record.group == shard and isinstance(decode_message(record.message), AppendReply):
                injected = True  # arrives together with the append reply for the first
                three_nodes.send_as("n1", CLIENT, second)
        return frame

    monkeypatch.setattr(disk, "write", writing)
    three_nodes.on_frame = overhear
    three_nodes.send(first)
    assert confirmed == [(), (1001,)]
    assert [each.seqs for each in three_nodes.told if isinstance(each, p.Confirmed)] == [
        (1001,),
        (1002,),
    ]


class Consumer:
    """A consumer with messages in flight. Low-priority work is deferred to the next tick."""

    def __init__(self, messages: int, window: int) -> None:
        self.three_nodes = three_nodes = ThreeNodes()
        three_nodes.send(hello(0))
        three_nodes.send(p.DeclareQueue(1, "q"), p.Consume(2, 1, "q", window))
        self.seq = 2
        told = three_nodes.send(*[self.publish() for _ in range(messages)])
        self.held = [each for each in told if isinstance(each, p.MessageDelivery)]
        three_nodes.flushes_at_once = False

    def publish(self) -> p.Publish:
        self.seq += 1
        return p.Publish(self.seq, "", "q", False, 0, None, b"body")

    def settle(self, outcome: Outcome = Outcome.ACK) -> p.SettleMessages:
        self.seq += 1
        held = self.held.pop(0)
        return p.SettleMessages(self.seq, held.shard, held.queue, outcome, (held.id,))

    def send(self, *operations: p.AnyOperation) -> tuple[int, list[int]]:
        """Send operations; return the number of new log entries and the confirmed seqs."""
        before = self.three_nodes.leader_replica(1).raft.last_index
        told = self.three_nodes.send(*operations)
        confirmed = [seq for each in told if isinstance(each, p.Confirmed) for seq in each.seqs]
        return self.three_nodes.leader_replica(1).raft.last_index - before, confirmed


def test_non_urgent_ack_is_batched_with_next_entry() -> None:
    consumer = Consumer(messages=2, window=5)
    assert consumer.send(consumer.settle()) == (0, [])
    assert consumer.send(consumer.publish()) == (1, [5, 6])
    assert consumer.send(consumer.settle()) == (0, [])
    consumer.three_nodes.run(1)
    assert [each.seqs for each in consumer.three_nodes.told if isinstance(each, p.Confirmed)] == [
        (7,)
    ]


def test_ack_that_unblocks_delivery_is_proposed_immediately() -> None:
    consumer = Consumer(messages=3, window=1)
    entries, confirmed = consumer.send(consumer.settle())
    assert (entries, confirmed) == (1, [6])


def test_deferred_ack_becomes_urgent_when_message_arrives() -> None:
    consumer = Consumer(messages=1, window=1)
    three_nodes, settlement = consumer.three_nodes, [consumer.settle()]

    def overhear(source: str, target: str, frame: bytes) -> bytes:
        for record in decode_peer_frame(frame).records:
            if settlement and isinstance(record, RaftRecord) and record.group == 1:
                message = decode_message(record.message)
                if isinstance(message, AppendRequest) and message.entries:
                    three_nodes.send_as("n1", CLIENT, settlement.pop())
        return frame

    three_nodes.on_frame = overhear
    told = three_nodes.send(consumer.publish())
    assert not settlement
    assert any(isinstance(each, p.MessageDelivery) for each in told)


def test_requeue_is_proposed_immediately() -> None:
    consumer = Consumer(messages=1, window=5)
    assert consumer.send(consumer.settle(Outcome.REQUEUE)) == (1, [4])


def test_follower_not_needed_for_quorum_receives_entries_later() -> None:
    consumer = Consumer(messages=1, window=5)
    three_nodes = consumer.three_nodes
    for _ in range(5):
        assert consumer.send(consumer.publish())[0] == 1

    def lengths() -> list[int]:
        return sorted(engine.shards[1].raft.last_index for engine in three_nodes.engines.values())

    short, *others = lengths()
    assert others == [short + 5, short + 5]
    three_nodes.run(1)
    assert len(set(lengths())) == 1
