"""Tests for `SnapshotSender`, which serves live message bodies and checkpoint chunks."""

import msgspec
import pytest

from broker import protocol as p
from broker.config import Config
from broker.core.cluster.peers import RemoteNode
from broker.core.cluster.snapshots.sender import Offer, SnapshotSender
from broker.wire.commands import Enqueue, decode, last_id
from broker.wire.peers import Bodies, PullBodies, PullState, State
from raftlog.messages import Membership
from raftlog.write import GroupWrite, Mark
from tests.broker.server.lone_node import LoneNode, hello

SHARD = 1


class SnapshotSource:
    """A leader with one queue, and a fake peer that pulls snapshot parts from it."""

    def __init__(self, **settings: int) -> None:
        self.node = LoneNode(Config(shards=2, **settings))  # type: ignore[arg-type]
        self.node.send(hello(0))
        self.node.send(p.DeclareQueue(1, "q"))
        self.shard = self.node.engine.shards[SHARD]
        self.sender: SnapshotSender = self.node.engine._sender
        self.peer = RemoteNode("n2", 2)
        self.seq = 1

    def publish(self, *payloads: bytes) -> None:
        first = self.seq + 1
        self.seq += len(payloads)
        self.node.send(
            *(p.Publish(first + n, "", "q", False, 0, None, x) for n, x in enumerate(payloads))
        )

    def pull(self, index: int, after: int) -> Bodies:
        self.sender.pull_bodies(self.peer, PullBodies(SHARD, 1, index, after))
        part = self.peer.parts.pop()
        assert isinstance(part, Bodies)
        return part

    def pull_all(self, index: int) -> list[Bodies]:
        parts = [self.pull(index, 0)]
        while parts[-1].to < last_id(index):
            assert parts[-1].to > parts[-1].after
            parts.append(self.pull(index, parts[-1].to))
        return parts

    def state(self, index: int, number: int) -> State:
        self.sender.pull_state(self.peer, PullState(SHARD, 1, index, number))
        part = self.peer.parts.pop()
        assert isinstance(part, State)
        return part


def payloads(parts: list[Bodies]) -> list[bytes]:
    commands = [decode(body) for part in parts for _, body in part.bodies]
    assert all(isinstance(command, Enqueue) for command in commands)
    return [command.payload for command in commands if isinstance(command, Enqueue)]


@pytest.mark.parametrize("ids_max", [1, 3, 16_384])
def test_live_bodies_are_sent_once_and_in_order(
    monkeypatch: pytest.MonkeyPatch, ids_max: int
) -> None:
    monkeypatch.setattr("broker.core.cluster.snapshots.live_bodies.IDS_MAX", ids_max)
    giver = SnapshotSource()
    bodies = [b"%d" % n for n in range(40)]
    for n in range(0, 40, 8):
        giver.publish(*bodies[n : n + 8])
    parts = giver.pull_all(giver.shard.applied)
    assert payloads(parts) == bodies
    assert [part.after for part in parts[1:]] == [part.to for part in parts[:-1]]


def test_bodies_published_after_checkpoint_are_not_sent() -> None:
    giver = SnapshotSource()
    giver.publish(b"a")
    index = giver.shard.applied
    giver.publish(b"b")
    assert payloads(giver.pull_all(index)) == [b"a"]


def test_bodies_acknowledged_since_checkpoint_are_not_sent() -> None:
    giver = SnapshotSource()
    giver.publish(b"a", b"b", b"c")
    index = giver.shard.applied
    (_, replied) = giver.node.send(p.FetchMessage(90, "q"), p.FetchMessage(91, "q"))
    assert isinstance(replied, p.Fetched)
    giver.node.send(p.SettleMessages(92, SHARD, replied.queue, 0, (replied.id,)))
    assert payloads(giver.pull_all(index)) == [b"a", b"c"], "in-flight messages are live"


def test_part_size_is_bounded_but_one_body_always_fits() -> None:
    part_bytes = 1000
    giver = SnapshotSource(snapshot_part_bytes=part_bytes)
    third, huge = b"x" * (part_bytes // 3), b"y" * (2 * part_bytes)
    giver.publish(third, third, third, huge, b"last")
    sizes = [[len(x) for x in payloads([part])] for part in giver.pull_all(giver.shard.applied)]
    assert sizes == [[len(third)] * 2, [len(third)], [len(huge)], [4]]


def test_log_ranges_without_messages_need_no_extra_pulls() -> None:
    giver = SnapshotSource()
    giver.publish(b"a")
    for _ in range(50):
        giver.node.send(p.PurgeQueue(giver.seq + 1, "nothing"), p.PurgeQueue(giver.seq + 2, "q"))
        giver.seq += 2
    giver.publish(b"b")
    assert payloads([giver.pull(giver.shard.applied, 0)]) == [b"b"]


def test_only_leader_serves_pulls_and_only_up_to_applied_index() -> None:
    giver = SnapshotSource()
    giver.publish(b"a")
    giver.sender.pull_bodies(giver.peer, PullBodies(SHARD, 1, giver.shard.applied + 1, 0))
    giver.sender.pull_bodies(giver.peer, PullBodies(SHARD, 2, giver.shard.applied, 0))
    giver.sender.pull_bodies(giver.peer, PullBodies(99, 1, 1, 0))
    assert giver.peer.parts == []
    giver.shard.raft._raft.become_follower(giver.shard.raft.term + 1, 0)
    giver.sender.pull_bodies(giver.peer, PullBodies(SHARD, 1, giver.shard.applied, 0))
    giver.sender.pull_state(giver.peer, PullState(SHARD, 1, giver.shard.applied, 0))
    assert giver.peer.parts == []


def test_state_pull_returns_chunk_or_index_of_current_checkpoint() -> None:
    giver = SnapshotSource()
    assert giver.state(1, 0).index == 0
    giver.publish(b"a")
    us, index = Membership(voters=(1,)), giver.shard.applied
    mark = Mark(index, giver.shard.storage.term(index), us, 2)
    chunks = [(index, 0, b"first"), (index, 1, b"second")]
    giver.node.disk.write([GroupWrite(SHARD, chunks=chunks, mark=mark)])
    first, second = giver.state(index, 0), giver.state(index, 1)
    assert (first.data, second.data) == (b"first", b"second")
    assert (first.index, first.term, first.membership, first.chunks) == msgspec.structs.astuple(
        mark
    )
    assert giver.state(index, 2).data == b""
    other = giver.state(index - 1, 0)
    assert (other.index, other.data) == (index, b"")


def test_checkpoint_is_retained_while_being_pulled() -> None:
    giver = SnapshotSource()
    giver.publish(b"a")
    giver.node.engine.tick(giver.node.now_ms + 50)
    giver.pull(giver.shard.applied, 0)
    assert giver.shard.pulled_ms == giver.node.engine.now_ms


def test_one_interruption_counts_once_for_all_shards(monkeypatch: pytest.MonkeyPatch) -> None:
    giver = SnapshotSource()
    monkeypatch.setattr(type(giver.shard.raft), "is_sending_snapshot", lambda *_: True)
    for interruptions in (1, 2):
        giver.sender._offers = {(shard, 2): Offer("n2", 1, 0, begun=True) for shard in (0, SHARD)}
        giver.sender.fail_offers_to("n2")
        assert giver.node.engine.counters.snapshots_failed == interruptions
