"""Lets a node inspect its data directory, read-only, before it opens the store."""

from __future__ import annotations

import os
from pathlib import Path

import lmdb
import msgspec

from raftlog.errors import RaftError
from raftlog.group_state import Identity
from raftlog.store.environment import DATA_FILE, LOCK_FILE, open_readonly, take_lock
from raftlog.store.opening import check_owner
from raftlog.store.records import VALUE_PREFIX, Records


def peek(path: Path, name: str) -> tuple[Identity, bytes | None] | None:
    """Return a directory's owner and the value that `write_meta` stored under `name`.

    Return None if the directory is new or has a problem that `LmdbStore.open` will report. Nothing
    is written, so another process may be using the directory.
    """
    if not (path / DATA_FILE).is_file():
        return None
    try:
        env = open_readonly(path)
    except (RaftError, OSError):
        return None
    try:
        records = Records(path)
        records.open_existing(env)
        if records.meta is None:
            return None
        with env.begin() as txn:
            records.format(txn)  # a newer format cannot be interpreted safely
            return records.identity(txn), records.meta_value(txn, VALUE_PREFIX + name.encode())
    except (RaftError, lmdb.Error, msgspec.DecodeError):
        return None
    finally:
        env.close()


def check_unlocked_and_owned(path: Path, owner: Identity | None, identity: Identity) -> None:
    """Raise a `StoreError` if the directory is locked or belongs to another node.

    The error is the one that `LmdbStore.open` would raise. `owner` is the identity returned by
    `peek`. Nothing is written.
    """
    if (path / LOCK_FILE).exists():
        os.close(take_lock(path, create=False))
    if owner is not None:
        check_owner(path, owner, identity)
