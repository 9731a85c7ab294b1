"""The memory that a worker's main process shares with the processes of its pool.

Forked processes inherit an anonymous mapping. Spawned ones map a temporary file, whose path they
find in the environment.
"""

from __future__ import annotations

import atexit
import contextlib
import logging
import mmap
import os
import tempfile
from typing import Final

logger = logging.getLogger(__name__)

REVOKED_BYTES: Final = 32 << 10
RESULT_SLOTS: Final = 1 << 18
_SIZE: Final = REVOKED_BYTES + 4 * RESULT_SLOTS + 1
_PATH_VARIABLE: Final = "_RAFTMQ_WORKER_MEMORY"


class WorkerMemory:
    def __init__(self, mapping: mmap.mmap) -> None:
        self.pid = os.getpid()
        self.revoked = mapping
        """The first `REVOKED_BYTES` belong to `cancellation`, which needs `mmap.find`."""
        self.result_pids = memoryview(mapping)[REVOKED_BYTES:-1].cast("I")
        """Belongs to `pending_results`."""
        self.stop_flag = memoryview(mapping)[-1:]
        """Belongs to `shutdown`."""


current: WorkerMemory | None = None
"""None outside of workers. Workers in threads of one process share it."""


def create(*, for_spawned: bool = False) -> None:
    """Create the memory in a worker's main process, before its pool starts."""
    global current
    if for_spawned:
        current = WorkerMemory(_map_new_file())
    elif current is None or current.pid != os.getpid():
        current = WorkerMemory(mmap.mmap(-1, _SIZE))
    current.stop_flag[0] = 0


def _map_new_file() -> mmap.mmap:
    # In /dev/shm, the file causes no disk writes, and no cleaner of old temporary files removes it.
    folder = "/dev/shm" if os.access("/dev/shm", os.W_OK) else None
    descriptor, path = tempfile.mkstemp(prefix="raftmq-worker-", dir=folder)
    atexit.register(_remove, path)
    os.environ[_PATH_VARIABLE] = path
    with open(descriptor, "r+b") as file:
        file.truncate(_SIZE)
        return mmap.mmap(descriptor, _SIZE)


def _remove(path: str) -> None:
    with contextlib.suppress(OSError):
        os.unlink(path)


def attach() -> bool:
    """Map the main process's memory in a spawned pool process. Return whether this is one."""
    global current
    path = os.environ.get(_PATH_VARIABLE)
    if current is not None or path is None:
        return False
    del os.environ[_PATH_VARIABLE]  # the programs that a task starts are not part of the pool
    try:
        with open(path, "r+b") as file:
            current = WorkerMemory(mmap.mmap(file.fileno(), _SIZE))
    except OSError as error:
        logger.warning("tasks in this process cannot see revocations: %s", error)
    return True
