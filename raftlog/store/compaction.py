"""Offline compaction of a node's LMDB file.

LMDB reuses the pages of deleted records but never returns them to the file system, so the file
stays at its peak size. Compaction copies the used pages to compacted/data.mdb, verifies and fsyncs
the copy, and renames it over the original.

The only change made before the final rename is that the journal is merged into LMDB and replaced
with an empty one. The rename is atomic, so a crash leaves either the old or the new file. The next
attempt cleans up after a failed one.
"""

import os
import shutil
from functools import partial
from itertools import islice
from pathlib import Path
from typing import NamedTuple

import lmdb

from raftlog.store.capacity import used_bytes
from raftlog.store.disk_sync import sync_directory, sync_file
from raftlog.store.environment import (
    DATA_FILE,
    FULL_BELOW_BYTES,
    OFFLINE_SPARE_BYTES,
    check_file_meta_pages,
    commit,
    free_bytes,
    lock_existing_directory,
    open_environment,
    open_readonly,
)
from raftlog.store.journal import JOURNAL_FILE
from raftlog.store.offline_journal import make_journal_of_copy, merge_directory_journal
from raftlog.store.permissions import DIRECTORY_MODE, restrict_permissions
from raftlog.store.records import DATABASES, Records, Txn
from raftlog.store.verify import Report, verify_locked
from raftlog.store_errors import CORRUPTION_HINT, StoreCorrupt, StoreFailed

COPY_DIRECTORY = "compacted"
COPY_BATCH_KEYS = 4096
"""Keys per transaction of a copy by record. A value is at most one page long."""


class Sizes(NamedTuple):
    """File size in bytes before and after compaction."""

    before: int
    after: int


def compact_directory(path: Path, *, by_record: bool = False) -> Sizes:
    """Replace a stopped node's LMDB file with a copy that has no free pages.

    The data is unchanged if an exception is raised. With `by_record`, the copy is built from the
    records instead of the pages. That is slower, but LMDB reuses page buffers without clearing
    them, so the unused end of a page can contain parts of deleted records.

    Raises:
        StoreLocked: Another process is using the directory.
        StoreUnusable: The path is not a usable data directory.
        StoreCorrupt: A record is corrupt.
        StoreTooNew: A newer version wrote the directory.
        StoreFailed: The disk is too full for the copy, or a write failed.
    """
    lock = lock_existing_directory(path)
    copy = path / COPY_DIRECTORY
    try:
        report = verify_intact(path)
        merge_directory_journal(path)  # transaction IDs restart at 1 in the copy
        before = (path / DATA_FILE).stat().st_size
        shutil.rmtree(copy, ignore_errors=True)
        copy.mkdir(DIRECTORY_MODE)
        _copy(path, copy, by_record=by_record)
        make_journal_of_copy(path, copy)
        if verify_intact(copy) != report:
            raise StoreFailed(
                f"the compacted copy of {path} is incomplete, so it was deleted and the original "
                "was kept"
            )
        after = (copy / DATA_FILE).stat().st_size
        _sync_file(copy / DATA_FILE)
        if (copy / JOURNAL_FILE).exists():
            # The old journal has been merged into the old file, so an empty journal is valid for
            # either file.
            os.replace(copy / JOURNAL_FILE, path / JOURNAL_FILE)
            sync_directory(path)
        os.replace(copy / DATA_FILE, path / DATA_FILE)
        restrict_permissions(path)
        sync_directory(path)
        return Sizes(before, after)
    except (lmdb.Error, OSError) as error:
        raise StoreFailed(f"cannot compact {path}; it was not changed: {error}") from error
    finally:
        shutil.rmtree(copy, ignore_errors=True)
        os.close(lock)


def verify_intact(path: Path) -> Report:
    """Verify a directory and return the report. Raise `StoreCorrupt` on any corruption."""
    report = verify_locked(path)
    if report.damages:
        raise StoreCorrupt(
            f"{path} was not compacted because it is damaged: {report.damages[0]}. "
            f"{CORRUPTION_HINT}"
        )
    return report


def _copy(path: Path, copy: Path, *, by_record: bool) -> None:
    with open_readonly(path) as env:
        records = Records(path)
        records.open_existing(env)
        journal = path / JOURNAL_FILE  # the copy needs space for its own journal
        needed = used_bytes(env, records) + FULL_BELOW_BYTES
        needed += journal.stat().st_size if journal.exists() else 0
        if free_bytes(path) < needed:
            raise StoreFailed(
                f"compacting {path} needs about {needed} bytes of disk space, but only "
                f"{free_bytes(path)} are free: free some space first"
            )
        if by_record:
            _copy_records(env, records, copy, 2 * needed + OFFLINE_SPARE_BYTES)
        else:
            env.copy(str(copy), compact=True)
    size = (copy / DATA_FILE).stat().st_size
    with open_environment(copy, size + OFFLINE_SPARE_BYTES) as env:
        # Transaction IDs restart at 1 in the copy, and each meta page must refer to a root page
        # with its own ID (see meta.py). Two commits rewrite both meta pages.
        for _ in range(2):
            commit(env, lambda txn: None)
    check_file_meta_pages(copy / DATA_FILE)


def _copy_records(source: lmdb.Environment, records: Records, copy: Path, map_bytes: int) -> None:
    """Append all records to a new LMDB file, in transactions of `COPY_BATCH_KEYS` keys."""
    copied = Records(copy)
    with open_environment(copy, map_bytes) as env, source.begin() as reading:
        commit(env, partial(copied.create, env))
        for name in DATABASES:
            items = iter(reading.cursor(db=getattr(records, name)))
            while batch := list(islice(items, COPY_BATCH_KEYS)):
                commit(env, partial(_append, getattr(copied, name), batch))


def _append(db: lmdb._Database, items: list[tuple[bytes, bytes]], txn: Txn) -> None:
    with txn.cursor(db=db) as cursor:
        cursor.putmulti(items, append=True)


def _sync_file(path: Path) -> None:
    file = os.open(path, os.O_RDONLY)
    try:
        sync_file(file)
    finally:
        os.close(file)
