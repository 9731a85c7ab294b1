"""Tells how much a store can still take before a write fails."""

from __future__ import annotations

from pathlib import Path
from typing import NamedTuple

import lmdb

from raftlog.store.environment import free_bytes, room_in_map
from raftlog.store.records import DATABASES, Records


class Room(NamedTuple):
    """How many more bytes each limit allows. The lower one counts."""

    in_file: int  #: until the file has its largest size
    on_disk: int  #: until the disk is full


class FileUsage(NamedTuple):
    size: int
    free: int  #: bytes of the pages in the file that hold no records
    commits: int  #: the number of the last transaction


def file_usage(env: lmdb.Environment, records: Records) -> FileUsage:
    info = env.info()
    size = (info["last_pgno"] + 1) * env.stat()["psize"]
    return FileUsage(size, max(0, size - used_bytes(env, records)), info["last_txnid"])


def room(env: lmdb.Environment, records: Records, path: Path) -> Room:
    """Add the size of the pages that are free in the file to what the file can grow by.

    The file never shrinks: after a backlog it has much room, however full the disk is.
    """
    free_inside = file_usage(env, records).free
    return Room(free_inside + room_in_map(env), free_inside + free_bytes(path))


def used_bytes(env: lmdb.Environment, records: Records) -> int:
    """Return the size of the pages that hold records."""
    with env.begin() as txn:
        trees = [getattr(records, name) for name in DATABASES]
        stats = [env.stat(), *(txn.stat(tree) for tree in trees if tree is not None)]
    pages = sum(
        each["branch_pages"] + each["leaf_pages"] + each["overflow_pages"] for each in stats
    )
    return pages * env.stat()["psize"]
