"""Tests for counting the log data that a peer has not received."""

from types import SimpleNamespace

from broker.cluster.peer_lag import SPANS_MAX, PeerLag
from raftlog.memory_store import MemoryStore
from raftlog.messages import Entry, EntryKind, HardState
from raftlog.write import GroupWrite, Mark


class Replicas(dict):
    """Two shards whose entry at index `i` has `10 ** i` bytes, so that a sum shows its parts."""

    def __init__(self):
        self.store = MemoryStore({1: (1,), 2: (1,)})
        for number, storage in self.store.storages.items():
            self[number] = SimpleNamespace(storage=storage, raft=SimpleNamespace(durable_commit=0))

    def append(self, shard, *indices, size=None, term=1, is_committed=True):
        entries = [
            Entry(term=term, index=index, kind=EntryKind.NORMAL, data=bytes(size or 10**index))
            for index in indices
        ]
        raft = self[shard].raft
        if is_committed:
            raft.durable_commit = indices[-1]
        state = HardState(term=term, vote=0, commit=raft.durable_commit)
        self.store.write([GroupWrite(shard, state, entries)])

    def compact(self, shard, index):
        mark = Mark(index, 1, self[shard].storage.initial_state()[1], 1)
        self.store.write(
            [GroupWrite(shard, chunks=[(index, 0, b"x")], mark=mark, compact_to=index)]
        )


def test_lag_adds_up_the_later_entries_of_all_local_replicas():
    shards, lag = Replicas(), PeerLag()
    shards.append(1, 1, 2, 3)
    shards.append(2, 1)
    lag.set_positions([(1, 1), (2, 0), (3, 0)], shards)
    assert lag.update(shards) == 1110
    shards.append(1, 4)
    assert lag.update(shards) == lag.update(shards) == 11_110
    del shards[2]
    assert lag.update(shards) == 11_100
    lag.set_positions([(1, 2)], shards)
    assert lag.update(shards) == 11_000
    lag.set_positions([], shards)
    assert lag.update(shards) == 0


def test_peer_that_is_ahead_has_no_lag():
    shards, lag = Replicas(), PeerLag()
    lag.set_positions([(1, 2)], shards)
    shards.append(1, 1)
    assert lag.update(shards) == 0
    shards.append(1, 2, 3)
    assert lag.update(shards) == 1000


def test_compacted_entries_count_until_the_peer_has_received_them():
    shards, lag = Replicas(), PeerLag()
    lag.set_positions([(1, 0)], shards)
    for span in ((1,), (2, 3), (4, 5)):
        shards.append(1, *span)
        lag.update(shards)
    shards.compact(1, 4)
    totals = []
    for index in range(6):
        lag.set_positions([(1, index)], shards)
        totals.append(lag.update(shards))
    # At index 2, the peer is in the middle of a compacted span, which counts as a whole.
    assert totals == [111_110, 111_100, 111_100, 110_000, 100_000, 0]


def test_entries_that_a_new_leader_replaces_stop_counting():
    shards, lag = Replicas(), PeerLag()
    lag.set_positions([(1, 0)], shards)
    shards.append(1, 1)
    shards.append(1, 2, 3, 4, is_committed=False)
    assert lag.update(shards) == 11_110
    shards.append(1, 2, size=7, term=2, is_committed=False)
    assert lag.update(shards) == 17
    shards.append(1, 2, 3, 4, 5, size=3, term=3)
    assert lag.update(shards) == 22


def test_long_lag_keeps_counting_its_oldest_entries():
    shards, lag, last = Replicas(), PeerLag(), SPANS_MAX + 50
    lag.set_positions([(1, 0)], shards)
    for index in range(1, last + 1):
        shards.append(1, index, size=10)
        lag.update(shards)
    shards.compact(1, last)
    totals = []
    for index in (0, 50, 51, 52):
        lag.set_positions([(1, index)], shards)
        totals.append(lag.update(shards))
    # The first 51 entries have been merged into one span.
    assert totals == [10 * last, 10 * last, 10 * (last - 51), 10 * (last - 52)]
