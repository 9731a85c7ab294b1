"""Tests for checkpointing, compacting and sweeping one shard on an in-memory store.

The shard consists of only a state machine and its storage. Each `Group.entry` call commits, writes
and applies one entry. The sweeper's writes pass through the store's own validation.
"""

import random
from typing import Any

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from broker.core.shard.checkpoints import LOG_PER_STATE, Checkpointer
from broker.core.shard.garbage import Sweeper
from broker.core.shard.maintenance import CHECKPOINT_PIN_MS, Maintenance
from broker.services.queues.machine import QueueMachine
from broker.wire import commands as c
from broker.wire.commands import command_id
from raftlog.memory_store import MemoryGroup
from raftlog.messages import Entry
from raftlog.store_errors import CorruptRecord
from raftlog.write import GroupWrite, Mark
from tests.broker.core.shard.group import MEMBERS, TICK_MS, Group, config, drive


@pytest.fixture
def group() -> Group:
    group = Group()
    group.entry(c.QueueCreate(1, 0, None), c.QueueCreate(2, 0, None))
    return group


def test_log_entry_is_replaced_by_its_live_bodies_once_most_are_consumed(
    group: Group,
) -> None:
    full = group.entry(*[group.enqueue() for _ in range(4)])
    group.compact()
    sweeper = Sweeper(group.shard, entries_max=100)
    group.sweep(sweeper)
    assert group.kept() == [full]  # The entry that created the queues is in the checkpoint.

    ids = [command_id(full, offset) for offset in range(4)]
    group.take(ids[0])
    sweeper.check_garbage_threshold()
    group.sweep(sweeper)
    assert group.kept() == [full] and not group.bodies()

    group.take(ids[1], ids[2])
    sweeper.check_garbage_threshold()
    group.sweep(sweeper)
    assert not group.kept() and group.bodies() == [ids[3]]
    group.prove_bodies()

    group.take(ids[3])
    sweeper.check_garbage_threshold()
    group.sweep(sweeper)
    assert not group.kept() and not group.bodies()


def test_body_copied_out_of_entry_survives_sweeps_when_adjacent_entries_are_kept(
    group: Group,
) -> None:
    first = group.entry(group.enqueue(), group.enqueue())
    sparse = group.entry(group.enqueue(size=1), c.Tick(), group.enqueue(queue=2, size=1000))
    last = group.entry(group.enqueue())
    ids = [command_id(first, 0), command_id(first, 1), command_id(sparse, 0), command_id(last, 0)]
    group.seq += 1
    group.entry(c.Purge(7, group.seq, 0, 2))
    group.compact()
    sweeper = Sweeper(group.shard, entries_max=100)
    group.sweep(sweeper)
    assert group.kept() == [first, last] and group.bodies() == [ids[2]]
    sweeper.start_full_scan()
    group.sweep(sweeper)
    assert group.kept() == [first, last] and group.bodies() == [ids[2]]
    group.prove_bodies()


@pytest.mark.parametrize(
    ("size", "live", "copied"), [(1400, 40, 0), (1400, 25, 25), (9000, 40, 40)]
)
def test_bodies_are_copied_out_only_if_that_saves_pages(group, size, live, copied) -> None:
    group.entry(*(group.enqueue(queue=1 if n < live else 2, size=size) for n in range(90)))
    group.seq += 1
    group.entry(c.Purge(7, group.seq, 0, 2))
    group.compact()
    group.sweep(Sweeper(group.shard, entries_max=100))
    assert len(group.bodies()) == copied
    group.prove_bodies()


def test_body_ahead_of_applied_index_is_kept(group: Group) -> None:
    """Such a body belongs to a snapshot that is still being received."""
    ahead = command_id(group.shard.applied + 3, 0)
    group.write(GroupWrite(1, bodies=((5, b"dead"), (ahead, b"later"))))
    sweeper = Sweeper(group.shard, entries_max=100)
    group.sweep(sweeper)
    assert group.bodies() == [ahead]
    sweeper.check_garbage_threshold()
    assert not sweeper.has_work
    for _ in range(3):
        group.entry(c.Tick())
    sweeper.check_garbage_threshold()
    group.sweep(sweeper)
    assert group.bodies() == []


def test_body_from_unfinished_snapshot_is_deleted_with_its_message(group: Group) -> None:
    """The body was received for a snapshot, but the node then caught up from the log."""
    id = command_id(group.shard.applied + 1, 0)
    group.write(GroupWrite(1, bodies=((id, b"received"),)))
    assert command_id(group.entry(group.enqueue()), 0) == id
    sweeper = Sweeper(group.shard, entries_max=100)
    group.sweep(sweeper)
    assert group.bodies() == [id]
    group.take(id)
    sweeper.check_garbage_threshold()
    group.sweep(sweeper)
    assert group.bodies() == [] and group.storage.first_index() == 1


def test_full_sweep_starts_only_after_enough_messages_are_removed(group: Group) -> None:
    index = group.entry(*[group.enqueue() for _ in range(100)])
    group.compact()
    sweeper = Sweeper(group.shard, entries_max=100)
    group.sweep(sweeper)
    ids = [command_id(index, offset) for offset in range(100)]
    sweeper.check_garbage_threshold()
    group.take(*ids[:5])
    sweeper.check_garbage_threshold()
    assert not sweeper.has_work  # 5 of 100, under load
    sweeper.check_garbage_threshold()
    assert not sweeper.has_work  # idle, but still too few
    group.take(*ids[5:10])
    sweeper.check_garbage_threshold()
    assert not sweeper.has_work
    sweeper.check_garbage_threshold()
    assert sweeper.has_work  # 10 of 100, idle
    group.sweep(sweeper)
    group.take(*ids[10:33])
    sweeper.check_garbage_threshold()
    assert sweeper.has_work  # 23 of 90, under load


@pytest.mark.slow
@given(seed=st.integers(0, 1 << 30), entries_max=st.sampled_from([1, 3, 100]))
@settings(max_examples=60, deadline=None)
def test_sweeping_keeps_live_bodies_and_eventually_deletes_all_others(
    seed: int, entries_max: int
) -> None:
    chance, group = random.Random(seed), Group()
    group.entry(c.QueueCreate(1, 0, None), c.QueueCreate(2, 0, None))
    sweeper = Sweeper(group.shard, entries_max=entries_max)
    for _ in range(60):
        kind = chance.randrange(6)
        if kind <= 2:
            count = chance.randrange(1, 6)
            group.entry(
                *[group.enqueue(chance.choice([1, 2]), chance.randrange(300)) for _ in range(count)]
            )
        elif kind == 3:
            ready = list(group.shard.machine[QueueMachine].view.messages(1))
            group.take(*sorted(ready)[: chance.randrange(4)])
        elif kind == 4:
            group.compact()
            sweeper.scan_newly_compacted()
        else:
            sweeper.check_garbage_threshold()
            if chance.random() < 0.2:
                sweeper = Sweeper(group.shard, entries_max=entries_max)  # simulate a restart
        if sweeper.has_work:
            entries, bodies, gone = sweeper.step()
            group.write(GroupWrite(1, drop_entries=entries, bodies=bodies, drop_bodies=gone))
        group.prove_bodies()
    for queue in (1, 2):
        group.seq += 1
        group.entry(c.Purge(7, group.seq, 0, queue))
    group.compact()
    sweeper.scan_newly_compacted()
    group.sweep(sweeper)
    sweeper.check_garbage_threshold()
    group.sweep(sweeper)
    assert not group.kept() and not group.bodies()


def test_entry_is_verified_before_bodies_are_copied_out(
    group: Group, monkeypatch: pytest.MonkeyPatch
) -> None:
    index = group.entry(group.enqueue(size=1), group.enqueue(queue=2, size=1000))
    group.seq += 1
    group.entry(c.Purge(7, group.seq, 0, 2))
    group.compact()
    read: list[int] = []

    def verified(self: MemoryGroup, index: int) -> Entry:
        read.append(index)
        return entry(self, index)

    entry = MemoryGroup.entry
    monkeypatch.setattr(
        MemoryGroup, "entry_bytes", lambda self, index, most: entry(self, index).data[:most]
    )
    monkeypatch.setattr(MemoryGroup, "entry", verified)
    group.sweep(Sweeper(group.shard, entries_max=100))
    assert read == [index] and group.bodies() == [command_id(index, 0)]


def test_live_message_without_body_raises_corrupt_record(group: Group) -> None:
    index = group.entry(group.enqueue())
    group.compact()
    group.write(GroupWrite(1, drop_entries=(index,)))
    group.shard._batches.clear()
    with pytest.raises(CorruptRecord, match=str(command_id(index, 0))):
        group.shard.message(command_id(index, 0))


# --- checkpoints ------------------------------------------------------------------------------


def test_skipped_maintenance_does_not_cause_busy_loop(group: Group) -> None:
    """It is skipped if the write contains snapshot data or the group was just removed."""
    housekeeping = Maintenance(config(replay_commands_max=2), {1: group.shard})
    housekeeping.tick(10_000)
    assert housekeeping.due
    housekeeping.defer_remaining()
    assert not housekeeping.due
    drive(group, housekeeping, 10_000, 3)
    assert group.storage.checkpoint is not None


def test_checkpoint_is_written_in_chunks_and_restored_after_compaction(
    group: Group, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("broker.core.shard.checkpoints.CHUNK_BYTES_MAX", 50)
    housekeeping = Maintenance(config(replay_commands_max=40), {1: group.shard})
    now_ms = drive(group, housekeeping, 10_000)
    for _ in range(19):
        last = group.entry(group.enqueue())
    state = group.shard.machine.snapshot()
    assert len(state) > 200
    chunks = -(-len(state) // 50)
    now_ms = drive(group, housekeeping, now_ms)  # captures the state and encodes the first chunk
    assert group.storage.chunks_of(last) == 0
    now_ms = drive(group, housekeeping, now_ms)
    assert group.storage.chunks_of(last) == 1 and group.storage.checkpoint is None
    group.entry(group.enqueue())  # The shard keeps applying entries meanwhile.
    now_ms = drive(group, housekeeping, now_ms, chunks - 2)
    group.shard.pulled_ms = now_ms  # Wait while a peer pulls the previous checkpoint.
    now_ms = drive(group, housekeeping, now_ms, CHECKPOINT_PIN_MS // TICK_MS - 1)
    assert group.storage.chunks_of(last) == chunks - 1 and group.storage.checkpoint is None
    now_ms = drive(group, housekeeping, now_ms)
    assert group.storage.checkpoint == Mark(last, 1, MEMBERS, chunks)
    now_ms = drive(group, housekeeping, now_ms, 30)
    assert group.storage.first_index() == last + 1

    again = Group(group.storage)
    again.shard.restore(last)
    assert again.shard.machine.snapshot() == state and again.shard.applied == last
    again.shard.apply(group.storage.entry(last + 1))
    assert again.shard.machine.state_hash() == group.shard.machine.state_hash()


def test_checkpoint_interval_grows_with_state_size(group: Group) -> None:
    checkpointer = Checkpointer(group.shard, commands_max=1, bytes_max=1, commands_limit=10**9)
    group.entry(*[group.enqueue(size=1) for _ in range(500)])
    assert checkpointer.due
    checkpointer.begin()
    piece = checkpointer.step()
    group.write(GroupWrite(1, chunks=(piece.chunk,), mark=piece.mark))
    size = len(piece.chunk[2])
    written = 0
    while not checkpointer.due:
        written += len(group.storage.entry(group.entry(c.Tick(), group.enqueue())).data)
        assert written < (LOG_PER_STATE + 1) * size
    assert written >= LOG_PER_STATE * size


def test_command_limit_forces_checkpoint_despite_large_state(group: Group) -> None:
    """Small commands such as acknowledgments take little log space but long to replay."""
    checkpointer = Checkpointer(group.shard, commands_max=1, bytes_max=1, commands_limit=1000)
    group.entry(*[group.enqueue(size=1) for _ in range(5000)])
    checkpointer.begin()
    checkpointer.step()
    for number in range(999):
        assert not checkpointer.due, number
        group.entry(c.Tick())
    assert not checkpointer.due
    group.entry(c.Tick())
    assert checkpointer.due


def test_abandoned_checkpoint_is_due_again_immediately(group: Group) -> None:
    checkpointer = Checkpointer(group.shard, commands_max=5, bytes_max=1 << 30, commands_limit=5)
    for _ in range(5):
        group.entry(c.Tick())
    checkpointer.abandon()  # before it has started
    commands, size = group.shard.replay.commands, group.shard.replay.bytes
    checkpointer.begin()
    assert not checkpointer.due
    group.entry(c.Tick())
    checkpointer.abandon()
    assert checkpointer.due
    assert group.shard.replay.commands == commands + 1
    assert group.shard.replay.bytes > size


def test_maintenance_is_suspended_while_receiving_snapshot(group: Group) -> None:
    housekeeping = Maintenance(config(replay_commands_max=2), {1: group.shard})
    now_ms = drive(group, housekeeping, 10_000, 3)
    group.compact()
    before = (group.kept(), group.storage.checkpoint)
    group.entry(group.enqueue(size=8 << 20))
    group.shard.receiving = "n2"
    now_ms = drive(group, housekeeping, now_ms, 50)
    assert (group.kept(), group.storage.checkpoint) == before
    group.shard.receiving = ""
    drive(group, housekeeping, now_ms, 50)
    assert group.storage.checkpoint != before[1] and group.kept() != before[0]


def test_bodies_of_abandoned_snapshot_are_swept(group: Group) -> None:
    housekeeping = Maintenance(config(), {1: group.shard})
    now_ms = drive(group, housekeeping, 10_000, 50)
    group.shard.receiving = "n2"
    now_ms = drive(group, housekeeping, now_ms, 2)
    id = command_id(group.shard.applied + 1, 0)
    group.write(GroupWrite(1, bodies=((id, b"received"),)))
    assert command_id(group.entry(group.enqueue()), 0) == id
    group.take(id)
    group.shard.receiving = ""
    drive(group, housekeeping, now_ms, 50)
    assert group.bodies() == []


def test_checkpoint_being_pulled_is_not_replaced(group: Group) -> None:
    housekeeping = Maintenance(config(replay_commands_max=2), {1: group.shard})
    now_ms = drive(group, housekeeping, 10_000, 3)
    mark = group.storage.checkpoint
    assert mark is not None
    group.shard.pulled_ms = now_ms
    group.entry(group.enqueue(size=8 << 20))
    now_ms = drive(group, housekeeping, now_ms, CHECKPOINT_PIN_MS // TICK_MS - 2)
    assert group.storage.checkpoint == mark
    drive(group, housekeeping, now_ms, 5)
    assert group.storage.checkpoint != mark


def test_log_needed_by_another_replica_is_not_compacted(group: Group) -> None:
    raft: Any = group.shard.raft
    raft.compactable_to = lambda: 2
    housekeeping = Maintenance(config(replay_commands_max=2), {1: group.shard})
    for _ in range(4):
        group.entry(group.enqueue())
    now_ms = drive(group, housekeeping, 10_000, 50)
    assert group.storage.first_index() == 3
    raft.compactable_to = lambda: 4
    drive(group, housekeeping, now_ms, 50)
    assert group.storage.first_index() == 5
