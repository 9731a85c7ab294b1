"""Keeps a node's previous store inside its data directory until the node is rebuilt.

The directory itself cannot be renamed, because it is often a mount point. The audit log stays.
"""

import logging
import os
import shutil
from contextlib import ExitStack, suppress
from pathlib import Path
from typing import Final

from broker.core.cluster.members.data_state import Contents
from broker.server.data_directory import DataChanged, has_changed, stamp_of
from broker.server.markers import Marker
from raftlog.store.disk_sync import sync_directory
from raftlog.store.environment import DATA_FILE, FAILED_FILE, take_lock
from raftlog.store.journal import JOURNAL_FILE
from raftlog.store.permissions import DIRECTORY_MODE
from raftlog.store_errors import StoreUnusable

REPLACED: Final = "replaced"
STORE_FILES: Final = (
    DATA_FILE,
    JOURNAL_FILE,
    FAILED_FILE,
    "lock.mdb",
    *(each.value for each in Marker),
)
"""The data file comes first: without it, a node that crashes in between restarts as empty."""
log = logging.getLogger("raftmq.node")


def set_aside(path: Path, found: Contents, spare_bytes: int) -> None:
    """Move the store away, or delete it if the disk has no space for a second one.

    Call this only after the cluster has granted a rebuild for the contents in `found`, because only
    that shows that the store, and any that was set aside earlier, is not the only copy. Raise
    `DataChanged` if the directory has other contents now, or a `StoreError` on failure.
    """
    try:
        with os.fdopen(take_lock(path)), ExitStack() as opened:
            # Unlike the path, this cannot lead to a volume that is mounted after the check.
            directory = os.open(path, os.O_RDONLY)
            opened.callback(os.close, directory)
            if has_changed(path, found):
                raise DataChanged
            if names := [name for name in STORE_FILES if stamp_of(name, directory)]:
                _move_or_delete(path, directory, names, spare_bytes)
                sync_directory(path)
    except OSError as error:
        raise StoreUnusable(f"cannot set aside the previous data in {path}: {error}") from error


def _move_or_delete(path: Path, directory: int, names: list[str], spare_bytes: int) -> None:
    size = sum(512 * os.stat(name, dir_fd=directory).st_blocks for name in names)
    if shutil.disk_usage(path).free < 2 * (size + spare_bytes):
        log.warning("deleting the previous data in %s to free space for the rebuild", path)
        delete_replaced(path)
        for name in names:
            os.unlink(name, dir_fd=directory)
        return
    log.info("keeping the previous data in %s during the rebuild", path / REPLACED)
    with suppress(FileExistsError):
        os.mkdir(REPLACED, DIRECTORY_MODE, dir_fd=directory)
    for name in names:
        os.replace(name, f"{REPLACED}/{name}", src_dir_fd=directory, dst_dir_fd=directory)


def delete_replaced(path: Path) -> None:
    """Delete the store that `set_aside` has kept, if any."""
    try:
        shutil.rmtree(path / REPLACED)
    except FileNotFoundError:
        pass
    except OSError as error:
        log.warning("cannot delete %s, which is no longer needed: %s", path / REPLACED, error)
