"""Tests for repairing a data directory with verified copies from running peers."""

from pathlib import Path

import lmdb
import msgspec
import pytest

from broker import protocol as p
from broker.cli.node.repair import consecutive_ranges, repair_records
from broker.wire.commands import Batch, Enqueue, command_id, decode
from broker.wire.features import NEWEST
from broker.wire.peers import (
    EntryPart,
    EntryPull,
    PeerFrame,
    decode_peer_frame,
    encode_peer_frame,
)
from raftlog.memory_store import MemoryGroup
from raftlog.messages import Entry, EntryKind, HardState
from raftlog.record import body_key, entry_key, pack_txn_id, seal
from raftlog.store.repair import open_repair
from raftlog.store.store import Identity, LmdbStore
from raftlog.store.verify import verify_directory
from raftlog.store_errors import CorruptRecord, RecordLocation
from raftlog.write import GroupWrite
from tests.broker.three_nodes import ThreeNodes, hello

GROUP = 1
BODY_BYTES = 400_000
PUBLISHED = 8


@pytest.fixture
def three_nodes() -> ThreeNodes:
    three_nodes = ThreeNodes()
    three_nodes.send(hello())
    three_nodes.send(p.DeclareQueue(1, "q"))
    for number in range(PUBLISHED):
        payload = b"%d" % number * BODY_BYTES
        three_nodes.send(p.Publish(2 + number, "", "q", False, 0, None, payload))
    three_nodes.run(10)
    return three_nodes


class RepairPeers:
    """Peers n1 and n3, as seen by the repair of n2's data directory."""

    def __init__(self, three_nodes: ThreeNodes) -> None:
        self.three_nodes = three_nodes
        self.nodes = ["n1", "n3"]
        self.number = 0
        self.parts: list[EntryPart] = []
        self.forge: set[str] = set()  #: nodes that return altered data

    def fetch(
        self, node: str, group: int, incarnation: int, *, entries: list[int], bodies: list[int]
    ) -> EntryPart | None:
        self.number += 1
        pull = EntryPull(self.number, group, incarnation, entries, bodies)
        engine = self.three_nodes.engines[node]
        cluster = self.three_nodes.configs[node].cluster_id
        disk = self.three_nodes.disks["n2"].disk_id
        frame = PeerFrame(cluster, "n2", 99, self.number, 0, "", [pull], disk, features=NEWEST)
        before = [shard.raft.commit for shard in engine.shards.values()]
        engine.peer_frame(encode_peer_frame(frame))
        assert [shard.raft.commit for shard in engine.shards.values()] == before
        for target, data in engine.peer_frames():
            for record in decode_peer_frame(data).records:
                if isinstance(record, EntryPart) and target == "n2":
                    self.parts.append(record)
                    return self._given(node, record)
        return None

    def _given(self, node: str, part: EntryPart) -> EntryPart:
        if node not in self.forge:
            return part
        entries = [msgspec.structs.replace(e, data=e.data + b"!") for e in part.entries]
        bodies = [(id, data + b"!") for id, data in part.bodies]
        return msgspec.structs.replace(part, entries=entries, bodies=bodies)


@pytest.fixture
def path(three_nodes: ThreeNodes, tmp_path: Path) -> Path:
    """Return an on-disk copy of n2's replica, with a separate body record per message."""
    source = three_nodes.disks["n2"].storages[GROUP]
    entries = source.entries(1, source.last_index() + 1, 1 << 30)
    bodies = [
        (command_id(entry.index, offset), bytes(Batch(entry.data).command(offset)))
        for entry in entries
        if entry.data
        for offset in range(Batch(entry.data).count)
        if isinstance(decode(Batch(entry.data).command(offset)), Enqueue)
    ]
    assert len(bodies) == PUBLISHED
    members = source.initial_state()[1]
    groups = {GROUP: members.voters}
    with LmdbStore.open(tmp_path, Identity("00", "n2"), groups, 64 << 20, 1) as store:
        commit = HardState(entries[-1].term, 0, entries[-1].index)
        store.write([GroupWrite(GROUP, commit, entries, bodies=bodies)])
    assert not verify_directory(tmp_path).damages
    return tmp_path


def damage(path: Path, database: str, *keys: bytes) -> None:
    """Flip one bit in the middle of the last part of each given record."""
    with lmdb.open(str(path), max_dbs=8, map_size=64 << 20) as env:
        db = env.open_db(database.encode())
        with env.begin(write=True) as txn:
            for key in keys:
                with txn.cursor(db=db) as cursor:
                    assert cursor.set_range(key)
                    while cursor.key().startswith(key):
                        last, value = cursor.item()
                        if not cursor.next():
                            break
                record = bytearray(value)
                record[len(record) // 2] ^= 8
                txn.put(last, bytes(record), db=db)
            txn.put(b"turn", seal(b"turn", pack_txn_id(txn.id())))


def messages_at(path: Path) -> list[int]:
    """Return the IDs of all stored messages."""
    with LmdbStore.open(path, Identity("00", "n2"), {}, 64 << 20, 1) as store:
        return store.group(GROUP).body_ids(0, 100)


def healed(path: Path, lent: RepairPeers) -> list[str]:
    said: list[str] = []
    places = [found.place for found in verify_directory(path).damages]
    with open_repair(path) as opened:
        repair_records(opened, lent, places, said.append)
    return said


def test_range_of_large_entries_is_fetched_in_parts_and_verified_as_a_whole(
    three_nodes: ThreeNodes, path: Path
) -> None:
    indices = [id >> 20 for id in messages_at(path)][2:7]
    assert indices == list(range(indices[0], indices[0] + 5))
    damage(path, "log", *(entry_key(GROUP, 1, index) for index in indices))
    lent = RepairPeers(three_nodes)
    said = healed(path, lent)
    assert said == [
        f"entries {indices[0]} to {indices[-1]} of group {GROUP}: repaired with a copy from node n1"
    ]
    assert len(lent.parts) > 1
    assert not verify_directory(path).damages


def test_body_is_repaired_from_its_log_entry(three_nodes: ThreeNodes, path: Path) -> None:
    ids = messages_at(path)
    damage(path, "messages", body_key(GROUP, 1, ids[3]), body_key(GROUP, 1, ids[5]))
    said = healed(path, RepairPeers(three_nodes))
    assert said == [
        f"body {id} of group 1: repaired with a copy from node n1" for id in (ids[3], ids[5])
    ]
    assert not verify_directory(path).damages


def test_unverifiable_copy_is_rejected_and_next_node_is_tried(
    three_nodes: ThreeNodes, path: Path
) -> None:
    ids = messages_at(path)
    damage(path, "messages", body_key(GROUP, 1, ids[3]))
    damage(path, "log", entry_key(GROUP, 1, ids[1] >> 20))
    before = verify_directory(path).damages
    lent = RepairPeers(three_nodes)
    lent.forge = {"n1", "n3"}
    said = healed(path, lent)
    assert len(said) == 2 and all("not repaired" in line for line in said)
    assert "its checksums do not match the neighboring entries" in "".join(said)
    assert verify_directory(path).damages == before

    lent.forge = {"n1"}
    said = healed(path, lent)
    assert len(said) == 2 and all(
        line.endswith("repaired with a copy from node n3") for line in said
    )
    assert not verify_directory(path).damages


def test_replica_with_different_incarnation_sends_no_copies(
    three_nodes: ThreeNodes, path: Path
) -> None:
    lent = RepairPeers(three_nodes)
    assert lent.fetch("n1", GROUP, 2, entries=[1], bodies=[]) is None
    assert three_nodes.engines["n1"].counters.other_incarnation == 1


class DamagedGroup(MemoryGroup):
    """Group in which the second entry and the body of the last message are corrupt."""

    __slots__ = ()

    def entry(self, index: int, *, cache: bool = True) -> Entry:
        if index == 2:
            raise CorruptRecord("here", RecordLocation("log", GROUP, 2), "its checksum is wrong")
        return super().entry(index)

    def body(self, id: int) -> bytes | None:
        if id == command_id(self.last_index(), 0):
            raise CorruptRecord(
                "here", RecordLocation("messages", GROUP, id), "its checksum is wrong"
            )
        return super().body(id)


def test_peer_omits_missing_or_corrupt_records_and_keeps_running(
    three_nodes: ThreeNodes,
) -> None:
    engine, lent = three_nodes.engines["n1"], RepairPeers(three_nodes)
    three_nodes.disks["n1"].storages[GROUP].__class__ = DamagedGroup  # type: ignore[assignment]
    last = three_nodes.disks["n1"].storages[GROUP].last_index()
    part = lent.fetch("n1", GROUP, 1, entries=[1, 2, last, last + 1, 1000], bodies=[1 << 40])
    assert part is not None
    assert [entry.index for entry in part.entries] == [1, last]
    assert part.bodies == []
    assert engine.counters.damaged_records == 1
    assert any("cannot send a copy of entry 2 of shard 1" in line for line in three_nodes.logs)

    id = command_id(last, 0)
    part = lent.fetch("n1", GROUP, 1, entries=[], bodies=[id])
    assert part is not None
    assert [found for found, _ in part.bodies] == [id], "the body is read from its log entry"


def test_peer_omits_body_ids_that_match_no_command(three_nodes: ThreeNodes) -> None:
    """A corrupt key can point to a membership change, a no-op or past the end of an entry."""
    group = three_nodes.disks["n1"].storages[GROUP]
    last = group.last_index()
    group._entries[last] = Entry(last, 1, EntryKind.CHANGE, b"change")
    ids = [command_id(index, offset) for index in (1, last - 1, last) for offset in (0, 900)]
    part = RepairPeers(three_nodes).fetch("n1", GROUP, 1, entries=[], bodies=ids)
    assert part is not None
    assert [id for id, _ in part.bodies] == [command_id(last - 1, 0)]


def test_entry_part_encoding_is_compatible_with_earlier_releases() -> None:
    part = EntryPart(7, GROUP, [Entry(3, 1, 0, b"data")], [(5, b"body")])
    plain = [22, 7, GROUP, [[3, 1, 0, b"data"]], [[5, b"body"]]]
    assert msgspec.msgpack.encode(part) == msgspec.msgpack.encode(plain)
    assert msgspec.msgpack.decode(msgspec.msgpack.encode(plain), type=EntryPart) == part


def test_consecutive_indices_are_grouped_into_ranges() -> None:
    assert list(consecutive_ranges([3, 4, 5, 9, 11, 12])) == [[3, 4, 5], [9], [11, 12]]
