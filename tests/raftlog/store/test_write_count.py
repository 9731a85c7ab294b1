"""Tests that a store's write count never goes back, unless the store is an old copy."""

import shutil

from raftlog.messages import Entry, EntryKind, HardState
from raftlog.store.compaction import compact_directory
from raftlog.store.store import Identity, LmdbStore
from raftlog.write import GroupWrite


def open_store(path):
    return LmdbStore.open(path, Identity("c", "n1"), {0: [1], 1: [1]}, 1 << 26, 1 << 20)


def test_count_survives_crash_dropped_group_and_compaction(tmp_path):
    entry = Entry(index=1, term=1, kind=EntryKind.NORMAL, data=b"x")
    with open_store(tmp_path / "a") as store:
        store.write([GroupWrite(1, HardState(term=1), [entry])])
        store.write([GroupWrite(1, HardState(term=1, commit=1))])
        shutil.copytree(tmp_path / "a", tmp_path / "crashed")
        store.write([GroupWrite(0, HardState(term=1, vote=1))])
        store.drop_group(1)
        assert store.write_count == 2
    compact_directory(tmp_path / "a")
    with open_store(tmp_path / "a") as store, open_store(tmp_path / "crashed") as old:
        assert (store.write_count, old.write_count) == (2, 1)


def test_deferred_value_is_stored_by_next_transaction_or_on_close(tmp_path):
    with open_store(tmp_path) as store:
        store.write_meta_later("a", b"1")
        store.write([GroupWrite(0, HardState(term=1))])
        store.merge_journal()
        assert store.read_meta("a") == b"1"
        store.write_meta_later("a", b"2")
    with open_store(tmp_path) as store:
        assert store.read_meta("a") == b"2"
