"""Journal access for offline tools that open a stopped node's data directory."""

from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import lmdb

from raftlog.record import JOURNAL_SINCE
from raftlog.store.environment import (
    DATA_FILE,
    OFFLINE_SPARE_BYTES,
    commit,
    open_environment,
    read_transaction,
)
from raftlog.store.journal import (
    JOURNAL_FILE,
    MERGE_GROWTH_FACTOR,
    make_journal,
    put_all,
    read_journal,
)
from raftlog.store.journal_record import Put
from raftlog.store.records import DISK_KEY, Records
from raftlog.store_errors import CorruptRecord


@contextmanager
def open_stopped(path: Path) -> Iterator[tuple[lmdb.Environment, Records]]:
    """Open a stopped node's directory for writing. The caller must hold its lock."""
    with open_environment(path, _map_bytes(path)) as env:
        records = Records(path)
        records.open_existing(env)
        yield env, records


def read_unmerged_puts(path: Path, env: lmdb.Environment, records: Records) -> list[Put]:
    """Return the journaled records that have not been merged into LMDB.

    The result is empty if the directory has no journal or its disk ID is unreadable. Raise
    `StoreTooNew` if the journal's format is unsupported, or `StoreCorrupt` if it is corrupt.
    """
    disk_id = _disk_id(path, env, records)
    if disk_id is None:
        return []
    return read_journal(path, disk_id, env.info()["last_txnid"])


def merge_directory_journal(path: Path) -> None:
    """Merge a stopped node's journal into LMDB. The caller must hold the directory lock.

    Raises the exceptions of `read_unmerged_puts`, and LMDB's own.
    """
    with open_stopped(path) as (env, records):
        puts = read_unmerged_puts(path, env, records)
        if puts:
            commit(env, lambda txn: put_all(txn, records, puts))


def make_journal_of_copy(path: Path, copy: Path) -> None:
    """Create an empty journal in `copy` if the original directory has a journal."""
    with open_stopped(copy) as (env, records):
        disk_id = _disk_id(copy, env, records)
        if disk_id is not None:
            size = (path / JOURNAL_FILE).stat().st_size
            make_journal(copy, disk_id, size, env.info()["last_txnid"]).close()


def _map_bytes(path: Path) -> int:
    """Return the LMDB map size for an offline tool, which allows for the file to grow."""
    size = (path / DATA_FILE).stat().st_size + OFFLINE_SPARE_BYTES
    journal = path / JOURNAL_FILE
    return size + (MERGE_GROWTH_FACTOR * journal.stat().st_size if journal.is_file() else 0)


def _disk_id(path: Path, env: lmdb.Environment, records: Records) -> bytes | None:
    """Return the disk ID, or None if it is corrupt or the format has no journal."""
    try:
        with read_transaction(env, path) as txn:
            if records.format(txn) < JOURNAL_SINCE:
                return None
            return records.meta_value(txn, DISK_KEY)
    except CorruptRecord:
        return None
