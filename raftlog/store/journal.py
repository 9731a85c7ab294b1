"""A write-ahead journal that makes a small batch durable with one write and one fsync.

Batches are appended to the journal one after another. They are later merged into LMDB in a single
durable transaction, and the journal starts again from the beginning of its file. Batches also stay
in memory until they are merged. Their total size is bounded by the size of the journal file.

LMDB always contains a consistent state of the store as of some batch, and the journal contains the
later batches. Every LMDB transaction must therefore merge the journal, because a new transaction ID
marks the journal's contents as already merged.
"""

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
    check_head,
    checksum_seed,
    decode_batches_after,
    encode_head,
    encode_journal_batch,
    encoded_batch_size,
    round_up_to_pages,
)
from raftlog.store.records import Records, Txn, put_record, put_records
from raftlog.store_errors import RESTORE_FILE_HINT, StoreCorrupt, StoreFailed, StoreTooNew

JOURNAL_FILE = "journal"
NEW_FILE = "journal.new"
JOURNAL_BYTES = 1 << 20
"""Default size of the journal file."""

BATCHES_MIN = 32
"""Minimum number of batches that fit in the journal. Larger batches go directly to LMDB.

Every batch is written to LMDB eventually. Journaling a batch first halves the write time for
batches up to 32 KiB, and brings no gain at 60 KiB.
"""

MERGE_GROWTH_FACTOR = 4
"""Worst-case growth of the LMDB file during a merge, as a multiple of the journal's size.

Each record may need its own page, and LMDB also copies every page on the path from the root.
"""


class Journal:
    """The open journal of a data directory."""

    __slots__ = ("_at", "_base", "_fd", "_log", "_number", "_seed", "_states", "size", "written")

    def __init__(self, fd: int, size: int, disk_id: bytes, base: int) -> None:
        """Wrap an open journal file that has no unmerged batches.

        Use `open_journal` or `make_journal` instead of calling this directly.
        """
        self.size = size
        self.written = 0  #: bytes written since the journal was opened
        self._fd = fd
        self._seed = checksum_seed(disk_id)
        self._log: dict[bytes, bytes] = {}
        self._states: dict[bytes, bytes] = {}
        self.reset(base)

    @property
    def has_unmerged(self) -> bool:
        """Whether the journal contains batches that have not been merged into LMDB."""
        return self._number > 0

    @property
    def unmerged_groups(self) -> list[int]:
        """The groups that have unmerged writes in the journal."""
        return [int.from_bytes(key, "big") for key in self._states]

    def can_append(self, puts: Sequence[Put]) -> bool:
        """Return whether a batch is small enough to journal and fits in the remaining space."""
        size = encoded_batch_size(puts)
        most = max(self.size // BATCHES_MIN, PAGE_BYTES)
        return size <= most and self._at + size <= self.size

    def append(self, puts: Sequence[Put]) -> None:
        """Encode a batch, write it durably and record it in memory."""
        turn = self.encode_next(puts)
        self.sync(turn)
        self.record_appended(turn, puts)

    def encode_next(self, puts: Sequence[Put]) -> bytes:
        """Encode the next batch, to be passed to `sync` and then to `record_appended`."""
        return encode_journal_batch(self._seed, self._base, self._number + 1, puts)

    def sync(self, turn: bytes) -> None:
        """Write and fsync an encoded batch. May be called from any thread.

        After an `OSError`, the batch may or may not be durable.
        """
        written = os.pwrite(self._fd, turn, self._at)
        if written != len(turn):  # the file is preallocated, so the disk is not full
            raise OSError(f"only {written} of {len(turn)} bytes were written to the journal")
        sync_data(self._fd)

    def record_appended(self, turn: bytes, puts: Sequence[Put]) -> None:
        """Record a durable batch in memory and advance the write position."""
        self._number += 1
        self._at += len(turn)
        self.written += len(turn)
        for database, key, record in puts:
            if database == LOG:
                self._log[key] = record
            else:
                self._states[key] = record

    def entry_record(self, key: bytes) -> bytes:
        """Return the record of an entry that has not been merged into LMDB."""
        return self._log[key]

    def put(self, txn: Txn, records: Records) -> None:
        """Write all unmerged records to `txn`. They stay in the journal until `reset`."""
        if self._log:
            put_records(txn, records.log, list(self._log.items()))
        for key, record in self._states.items():
            txn.put(key, record, db=records.state)

    def reset(self, base: int) -> None:
        """Reset the journal after LMDB transaction `base` has merged all of its contents."""
        self._base, self._number, self._at = base, 0, PAGE_BYTES
        self._log.clear()
        self._states.clear()

    def close(self) -> None:
        """Close the journal file without merging it."""
        os.close(self._fd)


def put_all(txn: Txn, records: Records, puts: Iterable[Put]) -> None:
    """Write records recovered from a journal file to an LMDB transaction."""
    for database, key, record in puts:
        put_record(txn, records.log if database == LOG else records.state, key, record)


def make_journal(path: Path, disk_id: bytes, size: int, base: int) -> Journal:
    """Durably create an empty journal, replacing any existing, fully merged one.

    The file is filled with zeros rather than only allocated, so that later fsyncs have no metadata
    to write.
    """
    size = round_up_to_pages(size)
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
    """Return the journaled records that were written after LMDB transaction `base`.

    Raise `StoreCorrupt`, `StoreTooNew` or `StoreFailed` if the journal cannot be read.
    """
    file = path / JOURNAL_FILE
    try:
        data = file.read_bytes()
        check_head(data, disk_id)
        turns = decode_batches_after(data, checksum_seed(disk_id), base)
    except FileNotFoundError as error:
        raise StoreCorrupt(
            f"{file} is missing, so this node's most recent writes may be lost. {RESTORE_FILE_HINT}"
        ) from error
    except OSError as error:
        raise StoreFailed(f"cannot read {file}: {error}") from error
    except JournalTooNew as error:
        raise StoreTooNew(
            f"{file} has {error}: run the version that wrote it, or a later one"
        ) from error
    except JournalDamaged as error:
        raise StoreCorrupt(f"{file} is damaged: {error}. {RESTORE_FILE_HINT}") from error
    return [put for turn in turns for put in turn.puts]


def open_journal(path: Path, disk_id: bytes, base: int) -> Journal:
    """Open the journal for writing, after `read_journal`. Raise `StoreFailed` on error."""
    file = path / JOURNAL_FILE
    try:
        fd = os.open(file, os.O_RDWR | os.O_CLOEXEC)
    except OSError as error:
        raise StoreFailed(f"cannot open {file}: {error}") from error
    return Journal(fd, os.fstat(fd).st_size, disk_id, base)
