"""Measures the store's disk usage and remaining capacity."""

from pathlib import Path
from typing import NamedTuple

import lmdb

from raftlog.store.copy_on_write import CopyOnWriteDetector
from raftlog.store.environment import free_bytes, free_map_bytes
from raftlog.store.records import DATABASES, Records


class FreeSpace(NamedTuple):
    """Two limits on the store's remaining capacity, in bytes. The smaller one applies."""

    in_file: int  #: until the file reaches its maximum size
    on_disk: int  #: until the disk is full


class FileUsage(NamedTuple):
    size: int
    free: int  #: total size of the file's free pages
    commits: int  #: ID of the last transaction


def file_usage(env: lmdb.Environment, records: Records) -> FileUsage:
    info = env.info()
    size = (info["last_pgno"] + 1) * env.stat()["psize"]
    return FileUsage(size, max(0, size - used_bytes(env, records)), info["last_txnid"])


def measure_free_space(
    env: lmdb.Environment, records: Records, path: Path, detector: CopyOnWriteDetector
) -> FreeSpace:
    """Return the remaining capacity: the file's free pages plus its possible growth.

    The file never shrinks, so after a backlog it can have plenty of free pages even on a full disk.
    With copy-on-write, they may need as much disk space as new pages.
    """
    free_inside, disk_free = file_usage(env, records).free, free_bytes(path)
    on_disk = disk_free + (0 if detector.check() else free_inside)
    return FreeSpace(free_inside + free_map_bytes(env), on_disk)


def used_bytes(env: lmdb.Environment, records: Records) -> int:
    """Return the total size of the pages that contain records."""
    with env.begin() as txn:
        trees = [getattr(records, name) for name in DATABASES]
        stats = [env.stat(), *(txn.stat(tree) for tree in trees if tree is not None)]
    pages = sum(
        each["branch_pages"] + each["leaf_pages"] + each["overflow_pages"] for each in stats
    )
    return pages * env.stat()["psize"]
