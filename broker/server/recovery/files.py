"""The files of a recovery in a data directory, and the switch to the recovered store.

    recovery-ID.probe         exists during the survey, where the command runs
    recovery.tmp/backup       the backup, until it is restored
    recovery.tmp/prepared/    the new store
    recovery.tmp/committed/   the same, renamed: from now on, a restart finishes the switch
    recovery.tmp/previous/    collects the old store during the switch
    before-recovery-TIME/     the same, renamed once it is complete; only an operator deletes it

The switch consists of renames, so it copies nothing and can be repeated after a crash at any point.
"""

import logging
import os
import shutil
import time
from collections.abc import Iterable
from pathlib import Path
from typing import Final

from broker.server.markers import Marker
from broker.server.queue_history_files import delete_queue_history
from broker.server.replaced_data import REPLACED, STORE_FILES
from raftlog.store.disk_sync import sync_directory
from raftlog.store.environment import DATA_FILE, take_lock
from raftlog.store.journal import JOURNAL_FILE
from raftlog.store.permissions import DIRECTORY_MODE
from raftlog.store_errors import StoreFailed

WORK: Final = Path("recovery.tmp")
BACKUP: Final = WORK / "backup"
PREPARED: Final = WORK / "prepared"
COMMITTED: Final = WORK / "committed"
PREVIOUS: Final = WORK / "previous"
KEPT_PREFIX: Final = "before-recovery-"
log = logging.getLogger("raftmq.node")


def kept_copies(path: Path) -> list[Path]:
    """Return the directories in which recoveries have left copies of a node's data."""
    return sorted([*path.glob(f"{KEPT_PREFIX}*"), *path.glob(WORK.name)])


def probe_file(path: Path, attempt: bytes) -> Path:
    """Return the file by which the command tells its own node from that of a cloned disk."""
    return path / f"recovery-{attempt.hex()}.probe"


def commit(path: Path) -> None:
    """Decide durably to switch to the prepared store. Raise `OSError` on failure."""
    (path / PREVIOUS).mkdir(DIRECTORY_MODE, exist_ok=True)
    sync_directory(path / WORK)
    (path / PREPARED).replace(path / COMMITTED)
    sync_directory(path / WORK)


def settle(path: Path) -> None:
    """Finish a committed switch, or delete the files of a canceled recovery.

    Raise a `StoreError` on failure.
    """
    if not os.path.exists(path / WORK):
        return
    try:
        with os.fdopen(take_lock(path)):
            if (path / COMMITTED).exists():
                _switch(path)
            if not Marker.RECOVERY.is_in(path):
                shutil.rmtree(path / WORK)
                sync_directory(path)
    except OSError as error:
        raise StoreFailed(
            f"cannot finish the recovery in {path}: {error}. No data was lost: fix the cause, and "
            "start the node again"
        ) from error


def _switch(path: Path) -> None:
    if (path / PREVIOUS).exists():
        Marker.RECOVERY.remove(path)
        _move((*STORE_FILES, REPLACED), path, path / PREVIOUS)
        kept = path / (KEPT_PREFIX + time.strftime("%Y%m%dT%H%M%SZ", time.gmtime()))
        (path / PREVIOUS).replace(kept)
        sync_directory(path)
        sync_directory(path / WORK)
        log.warning("the data from before the recovery stays in %s until you delete it", kept)
    delete_queue_history(path)
    _move((JOURNAL_FILE, DATA_FILE), path / COMMITTED, path)


def _move(names: Iterable[str], source: Path, target: Path) -> None:
    for name in names:
        if (source / name).exists():
            (source / name).replace(target / name)
    sync_directory(target)
    sync_directory(source)
