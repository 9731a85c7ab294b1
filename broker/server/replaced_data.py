"""Keeps a node's previous store inside its data directory until the node is rebuilt.

The directory itself cannot be renamed, because it is often a mount point. The audit log stays.
"""

from __future__ import annotations

import logging
import os
import shutil
from pathlib import Path
from typing import Final

from broker.server.markers import Marker
from raftlog.store.disk_sync import sync_directory
from raftlog.store.environment import DATA_FILE, FAILED_FILE, take_lock
from raftlog.store.journal import JOURNAL_FILE
from raftlog.store.permissions import DIRECTORY_MODE
from raftlog.store_errors import StoreUnusable

REPLACED: Final = "replaced"
_FILES: Final = (DATA_FILE, JOURNAL_FILE, FAILED_FILE, "lock.mdb", *(each.value for each in Marker))
"""The data file comes first: without it, a node that crashes in between restarts as empty."""
log = logging.getLogger("raftmq.node")


def set_aside(path: Path, spare_bytes: int) -> None:
    """Move the store away, or delete it if the disk has no space for a second one.

    Call this only after the cluster has granted a rebuild, because only that shows that the store,
    and any that was set aside earlier, is not the only copy. Raise a `StoreError` on failure.
    """
    files = [path / name for name in _FILES if (path / name).exists()]
    if not files:
        return
    try:
        with os.fdopen(take_lock(path)):
            size = sum(512 * file.stat().st_blocks for file in files)
            if shutil.disk_usage(path).free < 2 * (size + spare_bytes):
                log.warning("deleting the previous data in %s to free space for the rebuild", path)
                for file in files:
                    file.unlink()
                delete_replaced(path)
            else:
                log.info("keeping the previous data in %s during the rebuild", path / REPLACED)
                (path / REPLACED).mkdir(DIRECTORY_MODE, exist_ok=True)
                for file in files:
                    file.replace(path / REPLACED / file.name)
            sync_directory(path)
    except OSError as error:
        raise StoreUnusable(f"cannot set aside the previous data in {path}: {error}") from error


def delete_replaced(path: Path) -> None:
    """Delete the store that `set_aside` has kept, if any."""
    try:
        shutil.rmtree(path / REPLACED)
    except FileNotFoundError:
        pass
    except OSError as error:
        log.warning("cannot delete %s, which is no longer needed: %s", path / REPLACED, error)
