"""Tests for counting the log data that a peer has not received."""

from types import SimpleNamespace

from broker.cluster.peer_lag import PeerLag
from raftlog.memory_store import MemoryStore
from raftlog.messages import Entry, EntryKind, HardState
from raftlog.write import GroupWrite, Mark


class Replicas(dict):
    """Two shards whose entry at index `i` has `10 ** i` bytes, so that a sum shows its parts."""

    def __init__(self):
        self.store = MemoryStore({1: (1,), 2: (1,)})
        super().__init__({n: SimpleNamespace(storage=self.store.storages[n]) for n in (1, 2)})

    def append(self, shard, *indices):
        entries = [
            Entry(term=1, index=index, kind=EntryKind.NORMAL, data=bytes(10**index))
            for index in indices
        ]
        state = HardState(term=1, vote=0, commit=indices[-1])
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
    for run in ((1,), (2, 3), (4, 5)):
        shards.append(1, *run)
        lag.update(shards)
    shards.compact(1, 4)
    totals = []
    for index in range(6):
        lag.set_positions([(1, index)], shards)
        totals.append(lag.update(shards))
    # At index 2, the peer is in the middle of a compacted run, which counts as a whole.
    assert totals == [111_110, 111_100, 111_100, 110_000, 100_000, 0]
