"""Tests that data from a newer version is rejected with a clear error and changes nothing.

The data directory and its records are covered by tests/raftlog/store/test_store.py.
"""

import msgspec
import pytest

from broker import protocol as p
from broker.config import Config
from broker.core.metadata.machine import MetadataMachine
from broker.core.shard import machine as machines
from broker.core.shard.machine import FORMAT, format_of
from broker.core.shard.opening import new_machine
from broker.errors import FormatTooNew
from broker.server.services import MACHINES
from broker.wire.commands import (
    Bind,
    CacheAdd,
    CacheFence,
    CacheJoin,
    CacheOwn,
    CachePut,
    Enqueue,
    Fetch,
    LeaseOpen,
    LockAcquire,
    LockCancel,
    QueueCreate,
    QueueDeclare,
    SessionOpen,
    Subscribe,
    encode,
    encode_batch,
)
from broker.wire.peers import PeerFrame, State, decode_peer_frame, encode_peer_frame
from raftlog.memory_store import FIRST_INCARNATION, MemoryGroup
from raftlog.messages import Entry
from tests.broker.three_nodes import CLIENT, ThreeNodes, hello

HASHES = ["0b985762fe421c51074768a58782201e", "a9a65c4899a3ebfed1931919cab795b5"]


class AnotherGroup(MemoryGroup):
    """A group that was recreated under the same number."""

    __slots__ = ()
    incarnation = FIRST_INCARNATION + 1


def later(snapshot: bytes) -> bytes:
    """Return `snapshot` in a newer format, with a changed type and an added field."""
    fields = msgspec.msgpack.decode(snapshot)
    fields[0] = FORMAT + 1
    fields[4] = {"queues": "otherwise"}
    return msgspec.msgpack.encode([*fields, "more"])


def test_snapshot_format_is_readable_from_prefix() -> None:
    snapshot = new_machine(Config(), MACHINES, 1).snapshot()
    assert format_of(snapshot[:16]) == 1
    assert format_of(later(snapshot)[:16]) == FORMAT + 1
    assert format_of(msgspec.msgpack.encode([200] * 20)) == 200
    assert format_of(b"") == format_of(b"\x91") == 0


def test_newer_checkpoint_is_rejected_without_changes() -> None:
    machine = new_machine(Config(), MACHINES, 1)
    machine.apply(1, 1000, [QueueCreate(5, 0, None)])
    before = machine.snapshot()
    with pytest.raises(FormatTooNew, match=rf"shard 1 has format {FORMAT + 1}.*knows {FORMAT}"):
        machine.restore(later(before))
    assert machine.snapshot() == before


@pytest.mark.slow
@pytest.mark.parametrize("is_later", [False, True])
def test_newer_snapshot_is_not_installed(is_later: bool) -> None:
    """The receiver keeps running and installs the snapshot once the versions match."""
    three_nodes = ThreeNodes(replay_commands_max=20, log_bytes_max=1 << 10)
    three_nodes.send(hello())
    three_nodes.send(p.DeclareQueue(1, "q"))
    del three_nodes.engines["n3"]
    leader = three_nodes.engines["n1"].shards[1].raft.leader
    for number in range(250):
        three_nodes.send(p.Publish(2 + number, "", "q", False, 0, None, b"x" * 40_000))
        three_nodes.run(1)
    three_nodes.run(200)
    assert three_nodes.engines["n1"].shards[1].storage.first_index() > 20, leader

    def by_a_later_version(source: str, target: str, data: bytes) -> bytes:
        frame = decode_peer_frame(data)
        for at, record in enumerate(frame.records):
            if isinstance(record, State) and record.number == 0 and record.data:
                frame.records[at] = msgspec.structs.replace(record, data=later(record.data))
        return encode_peer_frame(frame)

    if is_later:
        three_nodes.on_frame = by_a_later_version
    n3 = three_nodes.start("n3")
    three_nodes.run(200)
    assert n3 is three_nodes.engines.get("n3")
    assert (n3.counters.snapshots_received == 0) == is_later
    said = f"it has format {FORMAT + 1}, but this version only supports formats up to {FORMAT}"
    assert any(said in line for line in three_nodes.logs) == is_later
    three_nodes.on_frame = lambda source, target, data: data
    three_nodes.run(400)
    assert n3.counters.snapshots_received
    assert (
        n3.shards[1].machine.state_hash()
        == three_nodes.engines["n1"].shards[1].machine.state_hash()
    )


@pytest.mark.parametrize(
    "data",
    [
        b"\x02" + encode_batch(1, [encode(QueueCreate(5, 0, None))])[1:],  # a newer batch format
        encode_batch(1, [msgspec.msgpack.encode([9999, 1])]),  # an unknown command
    ],
)
def test_newer_log_entry_is_rejected(data: bytes) -> None:
    three_nodes = ThreeNodes()
    shard = three_nodes.engines["n1"].shards[1]
    with pytest.raises(FormatTooNew, match=r"entry \d+ of shard 1 cannot be read by this version"):
        shard.apply(Entry(shard.applied + 1, 1, 0, data))


def test_newer_peer_frames_are_dropped_logged_and_counted() -> None:
    three_nodes = ThreeNodes()
    engine = three_nodes.engines["n1"]
    before = engine.counters.malformed_frames
    frame = encode_peer_frame(
        PeerFrame(three_nodes.configs["n1"].cluster_id, "n2", 1, 1, 0, "", [])
    )
    engine.peer_frame(bytes([frame[0] + 1]) + frame[1:])
    assert engine.counters.malformed_frames == before + 1
    assert "unsupported peer frame version 2; expected 1" in three_nodes.logs[-1]
    with pytest.raises(ValueError, match="version 2"):
        decode_peer_frame(bytes([frame[0] + 1]) + frame[1:])


def test_newer_client_frame_gets_error_reply() -> None:
    three_nodes = ThreeNodes()
    engine = three_nodes.engines["n1"]
    frame = p.encode_operations(1, [hello()])
    engine.client_frame(CLIENT, bytes([frame[0] + 1]) + frame[1:])
    ((_, answer),) = engine.client_frames()
    (refused,) = p.decode_answers(answer)
    assert isinstance(refused, p.RefusedAnswer)
    assert (refused.code, "version 2, and this one is 1" in refused.text) == (501, True)


def test_newer_hello_is_denied() -> None:
    three_nodes = ThreeNodes()
    newer = msgspec.structs.replace(hello(), version=p.VERSION + 1)
    (denied,) = three_nodes.send(newer)
    assert isinstance(denied, p.Denied)
    assert denied.code == 530 and "version" in denied.text


def test_raft_messages_of_other_incarnation_are_dropped_and_counted() -> None:
    """Messages from a different group with the same number must have no effect."""
    three_nodes = ThreeNodes()
    three_nodes.run(5)
    n1 = three_nodes.engines["n1"]
    before = {
        name: engine.counters.other_incarnation for name, engine in three_nodes.engines.items()
    }
    assert set(before.values()) == {0}
    terms = {number: shard.raft.term for number, shard in n1.shards.items()}
    # Give n3 a different incarnation of group 1.
    three_nodes.disks["n3"].storages[1].__class__ = AnotherGroup  # type: ignore[assignment]
    three_nodes.run(100)
    assert n1.counters.other_incarnation > 0
    assert three_nodes.engines["n3"].counters.other_incarnation > 0
    # n1 and n2 continue, and n3 can neither disrupt nor join their group.
    assert n1.shards[1].raft.term == terms[1] or n1.shards[1].raft.leader
    assert n1.shards[1].raft.leader != three_nodes.engines["n3"].shards[1].raft.id
    assert three_nodes.engines["n3"].shards[1].raft.leader == 0
    assert three_nodes.engines["n3"].shards[0].raft.leader != 0


def test_state_hash_is_stable() -> None:
    """If this fails, `state_hash` has changed: increase `HASH_FORMAT` and update `HASHES`.

    Otherwise nodes of the previous and the current version would stop each other.
    """
    queues = new_machine(Config(), MACHINES, 1)
    queues.apply(1, 1000, [QueueCreate(5, 0, None)])
    queues.apply(2, 2000, [Enqueue(9, n, 1, (5,), "", "q", n % 3, None, b"") for n in range(5)])
    queues.apply(3, 3000, [Subscribe(9, 7, 2, 1, 5, 2), Fetch(9, 8, 2, 5), Fetch(9, 9, 2, 6)])
    for session in (9, 8):
        queues.apply(queues.applied + 1, 4000, [LeaseOpen(session, 20, 2, 1, 1000)])
        asked = [
            LockAcquire(session, seq, 2, 1, "/", "d", name, 1, 0, 5, 900, 100, "note")
            for seq, name in ((21, "a"), (22, f"b{session}"))
        ]
        queues.apply(queues.applied + 1, 4000, [*asked, LockCancel(session, 23, 2, 30)])
    queues.apply(queues.applied + 1, 5000, [CacheJoin(9, 40, 2, 2000), CacheJoin(8, 40, 2, 3000)])
    queues.apply(
        queues.applied + 1,
        5000,
        [
            CachePut(9, 41, 2, b"/\0c\0a", b"value", 100, -1),
            CacheAdd(9, 42, 2, b"/\0c\0n", 2, 0, 5),
            CacheOwn(9, 43, 2, b"/\0c\0b", 1),
            CacheOwn(8, 43, 2, b"/\0c\0a", 1),
            CacheFence(8, 1),
        ],
    )
    topology = new_machine(Config(), MACHINES, 0)
    opened = SessionOpen("n1", 1, 1, b"token", "/", "guest", 0, {"product": "x"})
    topology.apply(1, 1000, [opened])
    (session,) = topology[MetadataMachine].registry
    topology.apply(2, 2000, [QueueDeclare(session.id, 1, 1, "q", 1, False, {"x-a": 1})])
    topology.apply(3, 3000, [Bind(session.id, 2, 1, "q", "amq.topic", "a.*", None)])
    hashes = [machine.state_hash().hex() for machine in (queues, topology)]
    assert (machines.HASH_FORMAT, hashes) == (23, HASHES)
