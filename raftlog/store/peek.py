"""Lets a node inspect its data directory, read-only, before it opens the store."""

import os
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

import lmdb
import msgspec

from raftlog.errors import RaftError
from raftlog.group_state import Identity
from raftlog.store.environment import DATA_FILE, LOCK_FILE, open_readonly, take_lock
from raftlog.store.journal import JOURNAL_FILE
from raftlog.store.journal_record import PAGE_BYTES, JournalDamaged, JournalTooNew, decode_head
from raftlog.store.opening import check_owner
from raftlog.store.records import DISK_KEY, VALUE_PREFIX, Records, Txn

_UNREADABLE = (RaftError, OSError, lmdb.Error, msgspec.DecodeError)


def peek(path: Path, name: str) -> tuple[Identity, bytes | None] | None:
    """Return a directory's owner and the value that `write_meta` stored under `name`.

    Return None if the directory is new or has a problem that `LmdbStore.open` will report. Nothing
    is written, so another process may be using the directory.
    """
    with suppress(*_UNREADABLE), _reading(path) as (records, txn):
        if txn is not None:
            return records.identity(txn), records.meta_value(txn, VALUE_PREFIX + name.encode())
    return None


def is_new(path: Path) -> bool:
    """Return whether a directory has no store, as opposed to one that cannot be read."""
    with suppress(*_UNREADABLE), _reading(path) as (_, txn):
        return txn is None
    return False


def peek_disk_id(path: Path) -> bytes:
    """Return the disk ID from a directory's data file or journal, or b"" if neither has it."""
    with suppress(*_UNREADABLE), _reading(path) as (records, txn):
        if txn is not None and (disk_id := records.meta_value(txn, DISK_KEY)):
            return disk_id
    with suppress(OSError, JournalDamaged, JournalTooNew), (path / JOURNAL_FILE).open("rb") as file:
        return decode_head(file.read(PAGE_BYTES))[1]
    return b""


@contextmanager
def _reading(path: Path) -> Iterator[tuple[Records, Txn | None]]:
    """Open the store read-only. There is no transaction if nothing was ever committed."""
    records, file = Records(path), path / DATA_FILE
    if not file.is_file() or not file.stat().st_size:
        yield records, None
        return
    with open_readonly(path) as env:
        records.open_existing(env)
        if records.meta is None:
            yield records, None
            return
        with env.begin() as txn:
            records.format(txn)  # a newer format cannot be interpreted safely
            yield records, txn


def check_unlocked_and_owned(path: Path, owner: Identity | None, identity: Identity) -> None:
    """Raise a `StoreError` if the directory is locked or belongs to another node.

    The error is the one that `LmdbStore.open` would raise. `owner` is the identity returned by
    `peek`. Nothing is written.
    """
    if (path / LOCK_FILE).exists():
        os.close(take_lock(path, create=False))
    if owner is not None:
        check_owner(path, owner, identity)
