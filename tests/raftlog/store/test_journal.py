"""Tests that acknowledged writes survive any crash, in either the journal or LMDB."""

import os
import random
import shutil
from collections.abc import Callable
from itertools import pairwise
from pathlib import Path
from typing import NamedTuple

import pytest

from raftlog.group_state import Identity
from raftlog.memory_store import MemoryStore
from raftlog.messages import Entry, HardState, Membership
from raftlog.record import seal
from raftlog.store.compaction import compact_directory
from raftlog.store.environment import DATA_FILE
from raftlog.store.journal import JOURNAL_BYTES, JOURNAL_FILE, NEW_FILE
from raftlog.store.journal_record import PAGE_BYTES
from raftlog.store.meta import META_BYTES
from raftlog.store.repair import open_repair
from raftlog.store.store import LmdbStore
from raftlog.store.verify import verify_directory
from raftlog.store_errors import StoreCorrupt, StoreFailed
from raftlog.write import GroupWrite, Mark
from tests.raftlog.store.crash import FILES, crashed
from tests.raftlog.store.raw_store import on_disk
from tests.raftlog.store.store_view import view

IDENTITY = Identity("cluster", "n1")
GROUPS = {0: (1, 2, 3), 7: (1, 2, 3)}
MAP_BYTES = 16 << 20
SMALL = 6 * PAGE_BYTES
"""Size of a journal that fills after a few writes."""
SECTOR = 512


def open_store(path: Path, journal_bytes: int = JOURNAL_BYTES, **options: int) -> LmdbStore:
    return LmdbStore.open(
        path,
        IDENTITY,
        GROUPS,
        map_bytes=options.get("map_bytes", MAP_BYTES),
        cache_bytes=options.get("cache_bytes", 1 << 20),
        journal_bytes=journal_bytes,
    )


def appended(index: int, group: int = 7, size: int = 20) -> GroupWrite:
    data = f"{group}/{index};".encode().ljust(size, b".")
    return GroupWrite(group, HardState(1, 2, index - 1), [Entry(index, 1, 0, data)])


@pytest.fixture
def directory(tmp_path: Path) -> Path:
    return tmp_path / "data"


@pytest.fixture
def left(directory: Path) -> Path:
    """Provide a killed node's directory, with five writes in LMDB and three in the journal."""
    with open_store(directory) as store:
        for index in range(1, 9):
            if index == 6:
                store.merge_journal()
            store.write([appended(index), appended(index, 0)])
        with crashed(store) as path:
            shutil.copytree(path, directory.with_name("left"))
    return directory.with_name("left")


def flip(file: Path, at: int) -> None:
    with file.open("r+b") as opened:
        opened.seek(at)
        (byte,) = opened.read(1)
        opened.seek(at)
        opened.write(bytes([byte ^ 8]))


# --- routing of writes --------------------------------------------------------------------


def test_small_writes_are_journaled_and_absorbed_together(directory: Path) -> None:
    with open_store(directory, SMALL) as store:
        base = store._env.info()["last_txnid"]
        for index in range(1, 6):
            store.write([appended(index)])
        assert (store.journaled, store._env.info()["last_txnid"]) == (5, base)
        assert store.journal_bytes == 5 * PAGE_BYTES
        store.write([appended(6)])  # the journal is full, so all writes go to LMDB
        assert (store.journaled, store._env.info()["last_txnid"]) == (5, base + 1)
        store.write([appended(7)])
        assert (store.journaled, store._env.info()["last_txnid"]) == (6, base + 1)
        assert store.merge_journal()
        assert not store.merge_journal()
        assert store._env.info()["last_txnid"] == base + 2


@pytest.mark.parametrize(
    "write",
    [
        GroupWrite(7, HardState(2, 1, 2), [Entry(3, 2, 0, b"another")]),
        GroupWrite(7, bodies=[(5, b"body")]),
        GroupWrite(7, chunks=[(4, 0, b"chunk")]),
        GroupWrite(7, mark=Mark(2, 1, Membership(voters=(1,)), 0), compact_to=1),
        GroupWrite(7, install=Mark(9, 2, Membership(voters=(1,)), 0)),
        appended(5, size=JOURNAL_BYTES // 32),
    ],
    ids=["suffix", "bodies", "chunks", "mark", "install", "large"],
)
def test_write_that_bypasses_journal_is_stored_after_journaled_writes(
    directory: Path, write: GroupWrite
) -> None:
    twin = MemoryStore(GROUPS)
    writes = [GroupWrite(7, HardState(1, 2, 0), [Entry(i, 1, 0, b"e") for i in range(1, 3)])]
    writes += [GroupWrite(7, HardState(1, 2, 2), [Entry(i, 1, 0, b"e")]) for i in (3, 4)]
    with open_store(directory) as store:
        for each in (*writes, write):
            store.write([each])
            twin.write([each])
        assert store.journaled == 3
        with crashed(store) as path, open_store(Path(path)) as again:
            assert view(again.group(7), 10) == view(twin.storages[7], 10)
            assert again.verify(7) >= 0


def test_journal_is_bypassed_if_map_may_be_full(directory: Path) -> None:
    with open_store(directory, map_bytes=4 << 20) as store:
        store.write([appended(1)])
        assert store.journaled == 0
    with open_store(directory) as store:
        store.write([appended(2)])
        assert store.journaled == 1


@pytest.mark.slow
def test_journaled_writes_always_fit_into_map(directory: Path) -> None:
    """Journaled writes are acknowledged before LMDB has accepted them."""
    with open_store(directory, map_bytes=6 << 20) as store:
        index = written = 0
        with pytest.raises(StoreFailed, match="increase store_bytes_max"):  # noqa: PT012
            while True:
                index += 1
                store.write([appended(index, size=3950)])
                written += 1
        assert 0 < store.journaled < written
    with open_store(directory, map_bytes=6 << 20) as store:
        assert store.group(7).last_index() == written
        assert store.verify(7) == written


def test_journaled_entry_is_readable_before_it_is_absorbed(directory: Path) -> None:
    with open_store(directory, cache_bytes=0) as store:
        entries = []
        for index in range(1, 5):
            store.write([appended(index)])
            entries += appended(index).entries
            if index == 2:
                store.merge_journal()
        base = store._env.info()["last_txnid"]
        assert store.group(7).entries(1, 3, 1 << 20) == entries[:2]
        assert store.group(7).entries(1, 5, 0) == entries[:1]
        assert store.entry(7, 2) == entries[1]
        assert store.group(7).entries(1, 5, 1 << 20) == entries
        assert store.entry(7, 4) == entries[3]
        assert store.group(7).entry_bytes(4, 2) == entries[3].data[:2]
        assert store._env.info()["last_txnid"] == base, "a read caused an fsync"


# --- killed processes ---------------------------------------------------------------------


def test_journal_of_killed_node_is_recovered(left: Path) -> None:
    before = {name: (left / name).read_bytes() for name in FILES}
    report = verify_directory(left)
    assert report.damages == []
    assert report.records == 2 + 2 + 16
    assert {name: (left / name).read_bytes() for name in FILES} == before
    with open_store(left) as store:
        assert (store.group(7).last_index(), store.verify(7)) == (8, 8)
        store.write([appended(9)])
        assert store.journaled == 1
    with open_store(left) as store:
        assert (store.group(7).last_index(), store.verify(7)) == (9, 9)


def test_corrupt_record_is_reported_despite_pending_journal(left: Path) -> None:
    file = left / DATA_FILE
    data = file.read_bytes()
    at = -1
    while (at := data.find(b"7/3;", at + 1)) >= 0:
        flip(file, at)
    assert [damage.place.number for damage in verify_directory(left).damages] == [3]
    before = {name: (left / name).read_bytes() for name in FILES}
    with pytest.raises(StoreCorrupt, match="entry 3 of group 7"):
        open_store(left)
    assert {name: (left / name).read_bytes() for name in FILES} == before
    with open_repair(left) as repair:
        repair.repair_entry(7, 3, appended(3).entries[0])
    with open_store(left) as store:
        assert (store.group(7).last_index(), store.verify(7)) == (8, 8)


def test_compaction_includes_journal(left: Path) -> None:
    compact_directory(left)
    assert verify_directory(left).records == 2 + 2 + 16
    for index in range(9, 20):
        with open_store(left) as store:
            assert (store.group(7).last_index(), store.verify(7)) == (index - 1, index - 1)
            store.write([appended(index)])


def test_compaction_interrupted_between_renames_loses_nothing(
    left: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The directory is left with the new journal and the old data file."""
    replace = os.replace

    def renamed(source: Path, target: Path) -> None:
        if target.name == DATA_FILE:
            raise OSError("the machine stops here")
        replace(source, target)

    with monkeypatch.context() as patch:
        patch.setattr("os.replace", renamed)
        with pytest.raises(StoreFailed, match="the machine stops here"):
            compact_directory(left)
    with open_store(left) as store:
        assert (store.group(7).last_index(), store.verify(7)) == (8, 8)


@pytest.mark.parametrize("journal_bytes", [0, SMALL, 2 * JOURNAL_BYTES])
def test_journal_is_resized_once_empty(left: Path, journal_bytes: int) -> None:
    with open_store(left, journal_bytes) as store:
        assert (left / JOURNAL_FILE).stat().st_size == max(journal_bytes, PAGE_BYTES)
        assert (store.group(7).last_index(), store.verify(7)) == (8, 8)
        store.write([appended(9)])
        assert store.journaled == (1 if journal_bytes else 0)
        with crashed(store) as path, open_store(Path(path)) as again:
            assert again.verify(7) == 9


def test_incomplete_new_journal_is_recreated(left: Path) -> None:
    (left / NEW_FILE).write_bytes(b"half of one")
    with open_store(left, SMALL) as store:
        assert store.verify(7) == 8
    assert not (left / NEW_FILE).exists()


# --- mismatched files ---------------------------------------------------------------------


def repair(path: Path) -> None:
    with open_repair(path):
        pass


USES: dict[str, Callable[[Path], object]] = {
    "open": open_store,
    "verify": verify_directory,
    "repair": repair,
    "compact": compact_directory,
}


@pytest.mark.parametrize("use", USES)
@pytest.mark.parametrize(
    ("wrong", "text"),
    [
        ("missing", "journal is missing"),
        ("shorter", "should have 1048576"),
        ("head", "invalid header"),
        ("turn", "write 2 is damaged, but the later write 3 is not"),
        ("older", "LMDB is at"),
        ("other", "another data directory"),
    ],
)
def test_invalid_journal_is_rejected_without_changes(
    left: Path, tmp_path: Path, wrong: str, text: str, use: str
) -> None:
    journal = left / JOURNAL_FILE
    match wrong:
        case "missing":
            journal.unlink()
        case "shorter":
            os.truncate(journal, JOURNAL_BYTES - 1)
        case "head":
            flip(journal, 20)
        case "turn":
            flip(journal, 2 * PAGE_BYTES + 60)
        case "older":
            data = (left / DATA_FILE).read_bytes()
            with open_store(left) as store:
                store.write([appended(9)])
                journal_bytes = journal.read_bytes()
            (left / DATA_FILE).write_bytes(data)
            journal.write_bytes(journal_bytes)
        case _:
            with open_store(tmp_path / "other"):
                shutil.copy(tmp_path / "other" / JOURNAL_FILE, journal)
    before = {path.name: path.read_bytes() for path in left.iterdir() if path.name in FILES}
    with pytest.raises(StoreCorrupt, match=text) as refused:
        USES[use](left)
    assert "node repair" not in str(refused.value), "repair would reject it too"
    assert {p.name: p.read_bytes() for p in left.iterdir() if p.name in FILES} == before


def test_format_2_directory_gets_journal(left: Path) -> None:
    """A journal left by an interrupted upgrade is ignored."""
    open_store(left).close()
    moved = left.parent / "moved"
    moved.mkdir()
    left.rename(moved / "data")
    for leave in (True, False):
        on_disk(
            moved,
            lambda txn, db: txn.put(b"format", seal(b"format", b"\x02"), db=db["meta"]) and None,
        )
        if not leave:
            (moved / "data" / JOURNAL_FILE).unlink()
        assert verify_directory(moved / "data").damages == []
        with open_store(moved / "data") as store:
            last = store.group(7).last_index()
            store.write([appended(last + 1)])
            assert store.journaled == 1
            assert store.verify(7) == last + 1


# --- disk failures ------------------------------------------------------------------------


@pytest.mark.parametrize("call", ["os.pwrite", "sync_data"])
def test_failed_append_fails_store_without_retry(
    directory: Path, monkeypatch: pytest.MonkeyPatch, call: str
) -> None:
    def refuse(*arguments: object) -> int:
        calls.append(call)
        raise OSError(5, "Input/output error")

    calls: list[str] = []
    with open_store(directory) as store:
        store.write([appended(1)])
        with monkeypatch.context() as patch:
            patch.setattr(f"raftlog.store.journal.{call}", refuse)
            with pytest.raises(StoreFailed, match=r"check the disk.*Input/output error"):
                store.write([appended(2)])
        for again in (store.write, lambda writes: store.write_meta("boot", b"1")):
            with pytest.raises(StoreFailed, match="an earlier write failed"):
                again([appended(2)])
        with pytest.raises(StoreFailed, match="an earlier write failed"):
            store.merge_journal()
        assert store.group(7).last_index() == 1
        base = store._env.info()["last_txnid"]
    assert calls == [call]
    with open_store(directory) as store:
        assert store._env.info()["last_txnid"] == base + 1
        # if the write landed
        assert store.group(7).last_index() == (1 if call == "os.pwrite" else 2)


def test_short_write_fails_store(directory: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    pwrite = os.pwrite
    with open_store(directory) as store:
        store.write([appended(1)])
        monkeypatch.setattr(os, "pwrite", lambda fd, data, at: pwrite(fd, data[:30], at))
        with pytest.raises(StoreFailed, match="30 of 4096 bytes"):
            store.write([appended(2)])
    monkeypatch.undo()
    with open_store(directory) as store:
        assert store.verify(7) == 1


# --- power loss ---------------------------------------------------------------------------


class Images(NamedTuple):
    """The contents of the data file and the journal after an fsync."""

    data: bytes
    journal: bytes

    @classmethod
    def of(cls, path: Path) -> Images:
        return cls(*((path / name).read_bytes() for name in FILES))

    def write(self, path: Path) -> None:
        for name, image in zip(FILES, self, strict=True):
            (path / name).write_bytes(image)


def torn(chance: random.Random, old: bytes, new: bytes, unit: int) -> bytes:
    """Return a torn write: a random mix of `unit`-sized blocks from `old` and `new`."""
    size = max(len(old), len(new)) if chance.random() < 0.5 else len(old)
    share = chance.random()
    mixed = bytearray(old.ljust(size, b"\0")[:size])
    for at in range(0, min(size, len(new)), unit):
        if chance.random() < share:
            mixed[at : at + unit] = new[at : at + unit]
    return bytes(mixed)


def power_failed(chance: random.Random, old: Images, new: Images) -> Images:
    """Return a possible disk state after a power loss between two synced images.

    The interrupted write went either to the journal or to LMDB, which writes its pages in any order
    and the meta page after an fsync.
    """
    if old.data == new.data:
        return Images(old.data, torn(chance, old.journal, new.journal, SECTOR))
    metas = 2 * PAGE_BYTES
    if chance.random() < 0.3:
        whole = old.data[:metas] + new.data[metas:]  # everything except the meta pages
        return Images(whole, old.journal)
    if chance.random() < 0.3:
        return Images(new.data, torn(chance, old.journal, new.journal, SECTOR))
    pages = torn(chance, old.data[metas:], new.data[metas:], PAGE_BYTES)
    return Images(old.data[:metas] + pages, old.journal)


def next_write(chance: random.Random, twin: MemoryStore, group: int) -> GroupWrite:
    """Return a random write: usually a plain append, sometimes another kind."""
    storage = twin.storages[group]
    hard_state, _ = storage.initial_state()
    last, mark = storage.last_index(), storage.checkpoint
    state = HardState(max(hard_state.term, 1), 1, chance.randint(hard_state.commit, last))
    entries = [
        Entry(last + 1 + at, state.term, 0, chance.randbytes(chance.choice([0, 30, 3000, 9000])))
        for at in range(chance.randint(0, 2))
    ]
    kind = chance.random()
    if kind < 0.75 or not last:
        return GroupWrite(group, state, entries)
    if kind < 0.85:
        return GroupWrite(group, state, entries, bodies=[(last, b"b" * 5000)])
    if state.commit > (mark.index if mark else 0):
        whole = Mark(state.commit, storage.term(state.commit), Membership(voters=(1, 2)), 1)
        chunk = (state.commit, 0, chance.randbytes(6000))
        return GroupWrite(group, state, chunks=[chunk], mark=whole, compact_to=state.commit)
    kept = storage.kept_entries(0, 3)
    return GroupWrite(group, state, entries, drop_entries=kept)


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(12))
def test_acknowledged_writes_survive_power_loss(tmp_path: Path, seed: int) -> None:
    chance = random.Random(seed)
    directory, dead = tmp_path / "data", tmp_path / "dead"
    journal_bytes = chance.choice([SMALL, 12 * PAGE_BYTES, JOURNAL_BYTES])
    dead.mkdir()
    twin = MemoryStore(GROUPS)
    shown = [[view(storage, 60) for storage in twin.storages.values()]]  # after each write
    images: list[tuple[int, Images]] = []  # with the number of acknowledged writes
    with open_store(directory, journal_bytes) as store:
        images.append((0, Images.of(directory)))
        for _ in range(25):
            chosen = chance.sample(sorted(GROUPS), chance.randint(1, 2))
            writes = [next_write(chance, twin, group) for group in chosen]
            store.write(writes)
            twin.write(writes)
            shown.append([view(storage, 60) for storage in twin.storages.values()])
            images.append((len(shown) - 1, Images.of(directory)))
            if chance.random() < 0.1 and store.merge_journal():
                images.append((len(shown) - 1, Images.of(directory)))
    assert store.journaled > 2
    for (acknowledged, old), (_, new) in pairwise(images):
        lost = power_failed(chance, old, new)
        lost.write(dead)
        assert verify_directory(dead).damages == []
        with open_store(dead, journal_bytes) as opened:
            answers = [view(opened.group(group), 60) for group in sorted(twin.storages)]
            assert answers in shown[acknowledged : acknowledged + 2]
            for group in GROUPS:
                opened.verify(group)
        # Power fails again while LMDB absorbs the journal.
        power_failed(chance, lost, Images.of(dead)).write(dead)
        with open_store(dead, journal_bytes) as opened:
            assert [view(opened.group(group), 60) for group in sorted(twin.storages)] == answers


def test_disk_images_capture_distinct_transactions(directory: Path) -> None:
    """Otherwise the power loss test would not exercise LMDB's meta pages."""
    with open_store(directory) as store:
        old = Images.of(directory)
        store.write([appended(1)])
        assert Images.of(directory).data == old.data
        assert Images.of(directory).journal != old.journal
        store.merge_journal()
        new = Images.of(directory)
    places = [
        at for at in (0, PAGE_BYTES) if new.data[at:][:META_BYTES] != old.data[at:][:META_BYTES]
    ]
    assert len(places) == 1
    assert old.data[2 * PAGE_BYTES :] != new.data[2 * PAGE_BYTES :]
