"""The journal beside LMDB. Small turns become durable here first, with one short write and one
sync.

    append  append  append ...  absorb: all of it in ONE transaction of LMDB's, synced
    |--1--|---2---|--3--|                 then the journal begins again at its first page
    ^ after LMDB's transaction `base`

Turns that LMDB does not have yet are also in memory until they are absorbed. They take at most as
much memory as the journal's file has bytes.

At any moment, LMDB alone has the whole store as it was after some turn. The journal has the turns
after that one. So nothing may be written to LMDB without absorbing the journal. Such a transaction
would make it look as if LMDB had everything in the journal.
"""

from __future__ import annotations

import os
from collections.abc import Iterable, Sequence
from pathlib import Path

from raftlog.store.disk_sync import sync_data, sync_directory, sync_file
from raftlog.store.environment import FILE_MODE
from raftlog.store.journal_record import (
    LOG,
    PAGE_BYTES,
    JournalDamaged,
    JournalTooNew,
    Put,
    bytes_of,
    check_head,
    encode_head,
    encode_turn,
    seed_of,
    turns_behind,
    whole_pages,
)
from raftlog.store.records import Records, Txn, put_record, put_records
from raftlog.store_errors import BRING_BACK, StoreCorrupt, StoreFailed, StoreTooNew

JOURNAL_FILE = "journal"
NEW_FILE = "journal.new"
JOURNAL_BYTES = 1 << 20
"""The default size of the journal's file."""

TURNS_MIN = 32
"""A turn that needs more than this part of the file is written to LMDB directly.

LMDB has to write the turn in any case. Writing twice takes half the time for turns up to 32 KiB,
and the same time at 60 KiB.
"""

ABSORBED_TIMES = 4
"""How much LMDB's file may grow by absorbing the journal, as a multiple of the journal's size.

A record may need a page of its own, and LMDB also writes all pages between the root and this page
anew.
"""


class Journal:
    """The open journal of one directory."""

    __slots__ = ("_at", "_base", "_fd", "_log", "_number", "_seed", "_states", "size", "written")

    def __init__(self, fd: int, size: int, disk_id: bytes, base: int) -> None:
        """Use `open_journal` or `make_journal` instead. Everything in the file must be absorbed
        already."""
        self.size = size
        self.written = 0  #: bytes since the journal was opened
        self._fd = fd
        self._seed = seed_of(disk_id)
        self._log: dict[bytes, bytes] = {}
        self._states: dict[bytes, bytes] = {}
        self.begin_again(base)

    @property
    def ahead(self) -> bool:
        """Whether the journal has anything that LMDB does not have."""
        return self._number > 0

    @property
    def groups_ahead(self) -> list[int]:
        """The groups of which the journal has something that LMDB does not have."""
        return [int.from_bytes(key, "big") for key in self._states]

    def has_room(self, puts: Sequence[Put]) -> bool:
        """Whether a turn with these puts is small enough for the journal, and has room there
        now."""
        size = bytes_of(puts)
        most = max(self.size // TURNS_MIN, PAGE_BYTES)
        return size <= most and self._at + size <= self.size

    def append(self, puts: Sequence[Put]) -> None:
        """Make a turn durable, by the next three steps."""
        turn = self.encoded(puts)
        self.sync(turn)
        self.appended(turn, puts)

    def encoded(self, puts: Sequence[Put]) -> bytes:
        """Return the next turn, for `sync` and then for `appended`."""
        return encode_turn(self._seed, self._base, self._number + 1, puts)

    def sync(self, turn: bytes) -> None:
        """Make a turn durable, in any thread. After an `OSError` it is not known whether it is."""
        written = os.pwrite(self._fd, turn, self._at)
        if written != len(turn):  # the file has its full size, so a full disk is not the reason
            raise OSError(f"only {written} of {len(turn)} bytes were written to the journal")
        sync_data(self._fd)

    def appended(self, turn: bytes, puts: Sequence[Put]) -> None:
        """Note that a turn with these puts is durable."""
        self._number += 1
        self._at += len(turn)
        self.written += len(turn)
        for database, key, record in puts:
            if database == LOG:
                self._log[key] = record
            else:
                self._states[key] = record

    def entry_record(self, key: bytes) -> bytes:
        """Return the record of an entry that LMDB does not have."""
        return self._log[key]

    def put(self, txn: Txn, records: Records) -> None:
        """Put into LMDB what it does not have. The journal keeps it until `begin_again`."""
        if self._log:
            put_records(txn, records.log, list(self._log.items()))
        for key, record in self._states.items():
            txn.put(key, record, db=records.state)

    def begin_again(self, base: int) -> None:
        """Start from the first page again, because LMDB has everything since its transaction
        `base`."""
        self._base, self._number, self._at = base, 0, PAGE_BYTES
        self._log.clear()
        self._states.clear()

    def close(self) -> None:
        """Close the file. This absorbs nothing."""
        os.close(self._fd)


def put_all(txn: Txn, records: Records, puts: Iterable[Put]) -> None:
    """Put into LMDB what was read from a journal."""
    for database, key, record in puts:
        put_record(txn, records.log if database == LOG else records.state, key, record)


def make_journal(path: Path, disk_id: bytes, size: int, base: int) -> Journal:
    """Create an empty journal in the directory, durably. It may replace one that is not needed.

    Its pages are written, not only reserved, so that a later sync writes only the data.
    """
    size = whole_pages(size)
    new = path / NEW_FILE
    fd = os.open(new, os.O_RDWR | os.O_CREAT | os.O_TRUNC | os.O_CLOEXEC, FILE_MODE)
    try:
        with os.fdopen(os.dup(fd), "wb") as file:
            file.write(encode_head(disk_id, size))
            file.write(bytes(size - PAGE_BYTES))
        sync_file(fd)
        os.replace(new, path / JOURNAL_FILE)
        sync_directory(path)
    except BaseException:
        os.close(fd)
        raise
    return Journal(fd, size, disk_id, base)


def read_journal(path: Path, disk_id: bytes, base: int) -> list[Put]:
    """Return what a directory's journal has after LMDB's transaction `base`.

    Raise `StoreCorrupt`, `StoreTooNew`, or `StoreFailed` if the journal cannot be read.
    """
    file = path / JOURNAL_FILE
    try:
        data = file.read_bytes()
        check_head(data, disk_id)
        turns = turns_behind(data, seed_of(disk_id), base)
    except FileNotFoundError as error:
        raise StoreCorrupt(
            f"{file} is missing, and the latest writes of this node may be missing with it. "
            f"{BRING_BACK}"
        ) from error
    except OSError as error:
        raise StoreFailed(f"cannot read {file}: {error}") from error
    except JournalTooNew as error:
        raise StoreTooNew(
            f"{file} has {error}: run the version that wrote it, or a later one"
        ) from error
    except JournalDamaged as error:
        raise StoreCorrupt(f"{file} is damaged: {error}. {BRING_BACK}") from error
    return [put for turn in turns for put in turn.puts]


def open_journal(path: Path, disk_id: bytes, base: int) -> Journal:
    """Open the journal of a directory, after `read_journal`. Raise `StoreFailed`."""
    file = path / JOURNAL_FILE
    try:
        fd = os.open(file, os.O_RDWR | os.O_CLOEXEC)
    except OSError as error:
        raise StoreFailed(f"cannot open {file}: {error}") from error
    return Journal(fd, os.fstat(fd).st_size, disk_id, base)
