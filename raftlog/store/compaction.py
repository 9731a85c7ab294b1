"""Shrink the LMDB file of a stopped node to the size of its content.

LMDB reuses the pages of deleted records, but never gives them back. So its file keeps the largest
size that it ever needed.

    data.mdb --copy of the pages in use--> compacted/data.mdb --verified, synced--> renamed

Before the last step, only one thing changes: LMDB absorbs the journal, and an empty journal
replaces it. The last step is one rename, so a crash leaves either the old file or the new one. The
next attempt removes what a failed one left.
"""

from __future__ import annotations

import os
import shutil
from pathlib import Path
from typing import NamedTuple

import lmdb

from raftlog.store.disk_sync import sync_directory, sync_file
from raftlog.store.environment import (
    DATA_FILE,
    FULL_BELOW_BYTES,
    OFFLINE_SPARE_BYTES,
    check_meta_pages_of,
    commit,
    free_bytes,
    open_environment,
    open_readonly,
    take_lock_of_stopped,
)
from raftlog.store.journal import JOURNAL_FILE
from raftlog.store.privacy import DIRECTORY_MODE, close_to_others
from raftlog.store.records import Records
from raftlog.store.room import used_bytes
from raftlog.store.stopped_journal import absorb_directory, make_journal_of_copy
from raftlog.store.verify import Report, verify_locked
from raftlog.store_errors import KEEP, StoreCorrupt, StoreFailed

COPY_DIRECTORY = "compacted"


class Sizes(NamedTuple):
    """Sizes of the file in bytes."""

    before: int
    after: int


def compact_directory(path: Path) -> Sizes:
    """Replace a stopped node's file by one without free pages.

    Raise `StoreLocked` or `StoreUnusable` if this is not possible now, `StoreCorrupt` if a record
    is damaged, and `StoreTooNew`. Raise `StoreFailed` if the disk has no room for the copy or
    refuses it. In all these cases nothing is changed.
    """
    lock = take_lock_of_stopped(path)
    copy = path / COPY_DIRECTORY
    try:
        report = _whole(path)
        absorb_directory(path)  # the copy's transactions are numbered from 1 again
        before = (path / DATA_FILE).stat().st_size
        shutil.rmtree(copy, ignore_errors=True)
        copy.mkdir(DIRECTORY_MODE)
        _copy(path, copy)
        make_journal_of_copy(path, copy)
        if _whole(copy) != report:
            raise StoreFailed(
                f"the compacted copy of {path} is not complete, so it was deleted and the "
                "original was kept"
            )
        after = (copy / DATA_FILE).stat().st_size
        _sync_file(copy / DATA_FILE)
        if (copy / JOURNAL_FILE).exists():
            # The old file has everything from the old journal, and an empty journal fits the old
            # file too.
            os.replace(copy / JOURNAL_FILE, path / JOURNAL_FILE)
            sync_directory(path)
        os.replace(copy / DATA_FILE, path / DATA_FILE)
        close_to_others(path)
        sync_directory(path)
        return Sizes(before, after)
    except (lmdb.Error, OSError) as error:
        raise StoreFailed(f"cannot compact {path}; it was not changed: {error}") from error
    finally:
        shutil.rmtree(copy, ignore_errors=True)
        os.close(lock)


def _whole(path: Path) -> Report:
    """Verify everything in a directory; return what it has. Raise `StoreCorrupt` if it is
    damaged."""
    report = verify_locked(path)
    if report.damages:
        raise StoreCorrupt(
            f"{path} was not compacted, because it is damaged: {report.damages[0]}. {KEEP}"
        )
    return report


def _copy(path: Path, copy: Path) -> None:
    with open_readonly(path) as env:
        records = Records(path)
        records.open_existing(env)
        journal = path / JOURNAL_FILE  # the copy gets a new one
        needed = used_bytes(env, records) + FULL_BELOW_BYTES
        needed += journal.stat().st_size if journal.exists() else 0
        if free_bytes(path) < needed:
            raise StoreFailed(
                f"the disk has {free_bytes(path)} free bytes, but the compacted copy of {path} "
                f"needs about {needed}: free some space first"
            )
        env.copy(str(copy), compact=True)
    size = (copy / DATA_FILE).stat().st_size
    with open_environment(copy, size + OFFLINE_SPARE_BYTES) as env:
        # The copy numbers its transactions from 1 again. Each of its two meta pages must name a
        # page with its own number (meta.py). Each of these two transactions writes one of them.
        for _ in range(2):
            commit(env, lambda txn: None)
    check_meta_pages_of(copy / DATA_FILE)


def _sync_file(path: Path) -> None:
    file = os.open(path, os.O_RDONLY)
    try:
        sync_file(file)
    finally:
        os.close(file)
