"""Tests that result and cache bodies stay on disk while needed and are then deleted."""

from collections.abc import Callable
from pathlib import Path
from types import SimpleNamespace
from typing import Any

from broker import protocol as p
from broker.core.shard.garbage import Sweeper
from broker.core.shard.limits import Limits
from broker.core.shard.machine import ShardMachine
from broker.core.shard.shard import BATCHES_KEPT, Shard
from broker.server.services import MACHINES
from broker.services.cache.machine import CacheMachine
from broker.services.history.blocks import seal_command
from broker.services.history.machine import TaskMachine
from broker.services.history.search import NEWEST, HistoryQuestion, Search
from broker.services.history.summaries import SummaryCache
from broker.services.results.machine import ResultMachine
from broker.services.results.routes import group_digest, key_digest, part_digest
from broker.wire import commands as c
from broker.wire.cache import OwnedChange
from broker.wire.commands import encode_batch
from broker.wire.placement import cache_key
from broker.wire.task_ends import EndState, TaskEnd, encode_end
from broker.wire.tasks import RunRecord, TaskFilter
from raftlog.messages import Entry, EntryKind, Membership
from raftlog.store.store import Identity, LmdbStore
from raftlog.write import GroupWrite, Mark
from tests.broker.three_nodes import ThreeNodes, hello

MEMBERS = Membership(voters=(1,))
FAR = (1 << 64) - 1


class Disk:
    """Shard on a real LMDB store, driven directly by the test."""

    def __init__(self, path: Path) -> None:
        self.path = path
        self.seq = 0
        self.now_ms = 1000
        self.open()

    def open(self) -> None:
        """Open the store as a node does: restore the checkpoint and replay later entries."""
        self.store = LmdbStore.open(
            self.path, Identity("cluster", "n1"), {1: (1,)}, map_bytes=64 << 20, cache_bytes=1
        )
        storage = self.store.storages[1]
        raft: Any = SimpleNamespace(
            applied=0, term=1, membership=MEMBERS, compactable_to=lambda: 99
        )
        machine = ShardMachine(
            MACHINES, shard=1, shards=2, limits=Limits(), place=lambda vhost, name: 1
        )
        self.shard = Shard(1, raft, machine, storage, entry_bytes_max=1, entry_commands_max=1)
        if storage.checkpoint is not None:
            self.shard.restore(storage.checkpoint.index)
        for index in range(self.shard.applied + 1, storage.last_index() + 1):
            self.shard.apply(storage.entry(index))
        self.sweeper = Sweeper(self.shard, entries_max=100)

    def reopen(self) -> None:
        self.store.close()
        self.open()

    def entry(self, *build: Callable[[int, int, int], c.AnyCommand]) -> None:
        commands = []
        for each in build:
            self.seq += 1
            commands.append(each(8, self.seq, self.seq))
        index = self.shard.storage.last_index() + 1
        data = encode_batch(self.now_ms, [c.encode(command) for command in commands])
        entry = Entry(index, 1, EntryKind.NORMAL, data)
        self.store.write([GroupWrite(1, entries=(entry,))])
        self.shard.apply(entry)

    def compact_and_sweep(self) -> None:
        shard = self.shard
        index, state = shard.applied, shard.machine.snapshot()
        chunks, mark = ((index, 0, state),), Mark(index, 1, MEMBERS, 1)
        self.store.write([GroupWrite(1, chunks=chunks, mark=mark, compact_to=index)])
        self.sweeper.scan_newly_compacted()
        self.sweeper.start_full_scan()
        while self.sweeper.has_work:
            entries, bodies, gone = self.sweeper.step()
            write = GroupWrite(1, drop_entries=entries, bodies=bodies, drop_bodies=gone)
            self.store.write([write])

    def on_disk(self) -> tuple[int, int]:
        """Return the numbers of retained entries and of bodies on disk."""
        storage = self.shard.storage
        return len(storage.kept_entries(0, 1000)), len(storage.body_ids(0, 1000))

    def value(self, key: str) -> bytes | None:
        self.shard._batches.clear()
        found = self.shard.machine[ResultMachine].find(key_digest("/", key))
        return self.shard.read_value_command(found.id).value if found is not None else None


def put(key: str, value: bytes, ttl_ms: int = 0) -> Callable[[int, int, int], c.AnyCommand]:
    return lambda *head: c.ResultPut(*head, key_digest("/", key), ttl_ms, False, True, value)


def part(name: str, value: bytes) -> Callable[[int, int, int], c.AnyCommand]:
    return lambda *head: c.ChordPart(
        *head, group_digest("/", "g"), part_digest(name), -1, 3, 0, value
    )


def test_sweep_removes_only_overwritten_deleted_and_expired_values(
    tmp_path: Path,
) -> None:
    disk = Disk(tmp_path / "data")
    # Write ten entries of ten values, then overwrite, delete or expire all but one of each.
    for ten in range(10):
        names = [f"{ten} {n}" for n in range(10)]
        disk.entry(*[put(name, name.encode() * 100, 50 if name[-1] > "7" else 0) for name in names])
    disk.compact_and_sweep()
    assert disk.on_disk() == (10, 0), "all values are live"

    for ten in range(10):
        disk.entry(*[put(f"{ten} {n}", b"new") for n in range(1, 5)])
        keys = [key_digest("/", f"{ten} {n}") for n in range(5, 8)]
        disk.entry(*[lambda *head, key=key: c.ResultDelete(*head, key) for key in keys])  # type: ignore[misc]
    disk.now_ms += 1000
    disk.entry(lambda *head: c.ResultIncrement(*head, key_digest("/", "n"), 1, 0))
    disk.compact_and_sweep()
    entries, bodies = disk.on_disk()
    assert bodies == 10, "one live value was copied out of each of the first ten entries"
    assert entries == 10, "only the entries with new values are kept"

    for again in range(2):
        if again:
            disk.reopen()
        for ten in range(10):
            assert disk.value(f"{ten} 0") == f"{ten} 0".encode() * 100
            assert disk.value(f"{ten} 3") == b"new"
            assert disk.value(f"{ten} 6") is None
            assert disk.value(f"{ten} 9") is None

    names = [f"{ten} {n}" for ten in range(10) for n in range(5)]
    disk.entry(
        *[lambda *head, name=name: c.ResultDelete(*head, key_digest("/", name)) for name in names]
    )  # type: ignore[misc]
    disk.compact_and_sweep()
    assert disk.on_disk() == (0, 0)


def test_sweep_keeps_open_chord_parts_but_not_rejected_or_duplicate_values(
    tmp_path: Path,
) -> None:
    disk = Disk(tmp_path / "data")
    disk.entry(part("x", b"first"), part("x", b"again" * 50), part("y", b"second"))
    disk.entry(lambda *head: c.ResultPut(*head, key_digest("/", "a"), 0, True, True, b"final"))
    disk.entry(put("a", b"too late"))
    disk.compact_and_sweep()
    disk.entry(part("z", b"third"))
    disk.reopen()
    ids = disk.shard.machine[ResultMachine].part_ids(group_digest("/", "g"))
    disk.shard._batches.clear()
    assert [disk.shard.read_value_command(id).value for id in ids] == [
        b"first",
        b"second",
        b"third",
    ]
    assert disk.value("a") == b"final"
    assert disk.shard.machine.count_between(0, FAR) == 4
    disk.compact_and_sweep()
    disk.entry(lambda *head: c.ChordEnd(*head, group_digest("/", "g")))
    disk.compact_and_sweep()
    assert disk.shard.machine.count_between(0, FAR) == 1
    assert sum(disk.on_disk()) == 1, "only the final value remains"
    assert disk.value("a") == b"final"


def test_cached_bodies_are_kept_until_replaced_or_deleted(tmp_path: Path) -> None:
    disk = Disk(tmp_path / "data")
    keys = [cache_key("/", "c", f"{n}") for n in range(10)]
    disk.entry(lambda *head: c.CacheJoin(*head, 2000))
    disk.entry(*[lambda *head, k=key: c.CachePut(*head, k, k * 100, 0, -1) for key in keys])  # type: ignore[misc]
    disk.entry(lambda *head: c.CacheOwn(*head, keys[1], 1))
    disk.entry(
        lambda *head: c.CacheReturn(*head, keys[1], 1, OwnedChange.VALUE, b"returned", 0, False),
        lambda *head: c.CachePut(*head, keys[2], 7, 0, -1),
        lambda *head: c.CachePut(*head, keys[3], b"not done", 0, 1),
        lambda *head: c.CacheTouch(*head, keys[3], 1000),
        *[lambda *head, k=key: c.CacheDelete(*head, k, -1) for key in keys[4:]],  # type: ignore[misc]
    )
    disk.compact_and_sweep()
    assert sum(disk.on_disk()) == 3
    disk.reopen()
    disk.shard._batches.clear()
    found = [disk.shard.machine[CacheMachine].stored_value(key) for key in keys]
    values = [disk.shard.read_value_command(each.id).value for each in found if each and each.id]
    assert values == [keys[0] * 100, b"returned", keys[3] * 100]
    disk.entry(lambda *head: c.CacheFlush(*head, cache_key("/", "c", "")))
    disk.compact_and_sweep()
    assert disk.on_disk() == (0, 0)


def test_replica_restored_from_snapshot_has_all_bodies() -> None:
    three_nodes = ThreeNodes(shards=2, replay_commands_max=40, log_bytes_max=2000)
    three_nodes.send(hello())
    gone = three_nodes.engines.pop("n3")
    leads_all = lambda: all(  # noqa: E731
        any(e.shards[n].in_service for e in three_nodes.engines.values()) for n in (0, 1)
    )
    three_nodes.run_until(leads_all)
    told: list[p.AnyAnswer] = []
    for n in range(100):
        told += three_nodes.send(p.PutResult(n + 1, f"key {n % 60}", b"value %d" % n * 10))
        three_nodes.run(1)
    parts = [p.AddChordPart(200 + n, "g", f"p{n}", b"part %d" % n, n) for n in range(20)]
    told += three_nodes.send(*parts)
    three_nodes.run(60)
    assert sum(isinstance(each, p.Replied) for each in told) == 120
    last = gone.shards[1].raft.last_index
    assert min(e.shards[1].storage.first_index() for e in three_nodes.engines.values()) > last, (
        "the log must be compacted past n3"
    )
    three_nodes.start("n3")
    three_nodes.run_until(lambda: all(e.readiness()[0] for e in three_nodes.engines.values()))
    three_nodes.run_until(lambda: three_nodes.engines["n3"].shards[1].applied >= last + 100)
    shard = three_nodes.engines["n3"].shards[1]
    states = {e.shards[1].machine.state_hash() for e in three_nodes.engines.values()}
    assert len(states) == 1
    for n in range(60):
        found = shard.machine[ResultMachine].find(key_digest("/", f"key {n}"))
        newest = n + 60 if n < 40 else n
        assert found is not None
        assert shard.read_value_command(found.id).value == b"value %d" % newest * 10
    ids = shard.machine[ResultMachine].part_ids(group_digest("/", "g"))
    assert [shard.read_value_command(id).value for id in ids] == [b"part %d" % n for n in range(20)]


def test_read_cache_keeps_results_but_not_searched_history_blocks(tmp_path: Path) -> None:
    disk = Disk(tmp_path)
    disk.entry(put("key", b"value"))
    history, blocks = disk.shard.machine[TaskMachine].history, 2 * BATCHES_KEPT
    end = encode_end(TaskEnd("work", "id", EndState.FAILURE))
    for _ in range(blocks):
        disk.entry(lambda *head: RunRecord(*head, "/", "q", end))
        disk.entry(lambda *_: seal_command(history.first, history.rows))
    disk.compact_and_sweep()
    disk.store.reads.bytes_max = 1 << 20

    found, before = 0, NEWEST
    while before:
        question = HistoryQuestion("/", TaskFilter(), before, limit=blocks)
        step = Search(disk.shard, SummaryCache(), question, 0).rows()
        found, before = found + len(step.rows), step.before
    assert found == len(history.ids) == blocks
    assert disk.value("key") == b"value"
    assert list(disk.store.reads.group_entries(1)) == [1]
    disk.store.close()
