"""Functions that lock a data directory, open its LMDB environment and commit transactions.

data.mdb       the LMDB data file
lock.mdb       LMDB's reader table, which is meaningless once the process has exited
node.lock      locked by the process that uses the directory
journal        small writes that may not be in LMDB yet; see journal.py
commit.failed  ID of a transaction whose commit failed; see meta.py
"""

import os
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
lazy import fcntl  # Windows lacks it, and backups must work there

import lmdb

from raftlog.store.disk_sync import sync_directory, sync_file
from raftlog.store.meta import (
    TXN_ID_KEY,
    MetaDamaged,
    UnsupportedFormat,
    check_meta_pages,
    seal_txn_id,
)
from raftlog.store.truncation import is_truncated
from raftlog.store_errors import (
    CORRUPTION_HINT,
    DiskFull,
    StoreCorrupt,
    StoreFailed,
    StoreLocked,
    StoreTooNew,
    StoreUnusable,
)

DATA_FILE = "data.mdb"
LOCK_FILE = "node.lock"
FAILED_FILE = "commit.failed"
FILE_MODE = 0o600
DATABASES_MAX = 8

FULL_BELOW_BYTES = 1 << 20
"""Free space below which a failed write is attributed to a full disk."""

_LIB_VERSION = 0
"""Forces the LMDB 0.9 data format, which meta.py parses, regardless of environment variables."""

OFFLINE_SPARE_BYTES = 64 << 20
"""Maximum growth of the data file during an offline repair or compaction."""


def take_lock(path: Path, *, create: bool = True) -> int:
    """Lock a data directory exclusively and return the lock's file descriptor.

    LMDB itself allows multiple processes, but two nodes sharing a directory would corrupt it.
    """
    flags = os.O_RDWR | os.O_CLOEXEC | (os.O_CREAT if create else 0)
    lock = os.open(path / LOCK_FILE, flags, FILE_MODE)
    try:
        fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except BlockingIOError as error:
        os.close(lock)
        raise StoreLocked(
            f"{path} is locked by another process: stop that process, or use a different data_dir"
        ) from error
    except OSError:
        os.close(lock)
        raise
    return lock


def lock_existing_directory(path: Path) -> int:
    """Lock an existing data directory. Raise `StoreUnusable` if `path` is not one."""
    try:
        if not (path / DATA_FILE).is_file():
            raise StoreUnusable(f"{path} is not a node's data directory: it has no {DATA_FILE}")
        return take_lock(path)
    except OSError as error:
        raise StoreUnusable(f"cannot use {path}: {error}") from error


def check_file_meta_pages(file: Path) -> bool:
    """Verify both meta pages of an LMDB file before opening it.

    LMDB itself uses only the newer page. Return True if a failed commit left a meta page that must
    be overwritten.
    """
    try:
        with file.open("rb") as opened:
            failed = _read_failed_txn_id(file.with_name(FAILED_FILE))
            return check_meta_pages(
                lambda offset, count: os.pread(opened.fileno(), count, offset), failed
            )
    except FileNotFoundError:
        return False  # new directory
    except OSError as error:
        raise StoreFailed(f"cannot read {file}: {error}") from error
    except UnsupportedFormat as error:
        raise StoreTooNew(
            f"{file} has {error}. LMDB_DEFAULT_LIB_VERSION may have been set when the file was "
            "created. If the other nodes of its cluster are running, start this node with an "
            "empty directory, so that it is rebuilt"
        ) from error
    except MetaDamaged as error:
        raise StoreCorrupt(
            f"the meta pages of {file} are damaged: {error}. {CORRUPTION_HINT}"
        ) from error


def open_environment(path: Path, map_bytes: int) -> lmdb.Environment:
    """Open LMDB with full durability: without nosync, nometasync, map_async or writemap."""
    is_new = not (path / "lock.mdb").exists()
    if is_new and os.statvfs(path).f_blocks and free_bytes(path) < FULL_BELOW_BYTES:
        # LMDB writes its lock file through a memory map, so the process would die of SIGBUS.
        raise _disk_full(path, "cannot create the store")
    return _open_or_raise(
        path,
        lambda: lmdb.open(
            str(path),
            map_size=map_bytes,
            max_dbs=DATABASES_MAX,
            max_spare_txns=1,
            sync=True,
            metasync=True,
            map_async=False,
            writemap=False,
            mode=FILE_MODE,
            lib_version=_LIB_VERSION,
        ),
    )


def open_readonly(path: Path) -> lmdb.Environment:
    """Open a stopped node's LMDB environment without writing anything, even LMDB's lock file.

    The caller must hold the directory lock.
    """
    return _open_or_raise(
        path,
        lambda: lmdb.open(
            str(path),
            map_size=(path / DATA_FILE).stat().st_size + OFFLINE_SPARE_BYTES,
            max_dbs=DATABASES_MAX,
            readonly=True,
            lock=False,
            create=False,
            lib_version=_LIB_VERSION,
        ),
    )


def _open_or_raise(path: Path, opening: Callable[[], lmdb.Environment]) -> lmdb.Environment:
    try:
        env = opening()
        if not is_truncated(path / DATA_FILE, env.stat()["psize"]):
            return env
    except lmdb.VersionMismatchError as error:
        raise StoreTooNew(f"{path} was written by another version of LMDB: {error}") from error
    except (lmdb.InvalidError, lmdb.CorruptedError) as error:
        raise StoreCorrupt(
            f"{path / DATA_FILE} is not an LMDB file: {error}. {CORRUPTION_HINT}"
        ) from error
    except (lmdb.Error, OSError) as error:
        raise StoreFailed(f"cannot open {path}: {error}") from error
    env.close()
    raise StoreCorrupt(f"{path / DATA_FILE} is truncated. {CORRUPTION_HINT}")


def commit(env: lmdb.Environment, fill: Callable[[lmdb.Transaction[bytes]], None]) -> int:
    """Run `fill` in a write transaction, commit it and return the transaction ID.

    The ID is also stored in the main database; see meta.py.
    """
    with env.begin(write=True) as txn:
        turn = txn.id()
        fill(txn)
        txn.put(TXN_ID_KEY, seal_txn_id(turn))
    return turn


def record_failed_commit(env: lmdb.Environment, path: Path) -> None:
    """Record the ID of a failed commit, on a best-effort basis.

    Without this record the next startup may reject the directory, because a failed meta page write
    leaves the page in a state that looks like corruption.
    """
    with suppress(OSError, lmdb.Error):
        turn = env.info()["last_txnid"] + 1
        with (path / FAILED_FILE).open("w") as file:
            file.write(str(turn))
            file.flush()
            sync_file(file.fileno())
        sync_directory(path)


def clear_failed_commit(path: Path) -> None:
    """Delete the failed-commit marker after a later commit has overwritten the meta page."""
    if (path / FAILED_FILE).exists():
        (path / FAILED_FILE).unlink()
        sync_directory(path)


def _read_failed_txn_id(file: Path) -> int:
    try:
        text = file.read_text()
    except FileNotFoundError:
        return 0
    return int(text) if text.isdecimal() else 0


@contextmanager
def read_transaction(env: lmdb.Environment, path: Path) -> Iterator[lmdb.Transaction[bytes]]:
    """Open a read transaction, translating LMDB errors into store errors."""
    with translating_errors(path), env.begin() as txn:
        yield txn


@contextmanager
def translating_errors(path: Path) -> Iterator[None]:
    """Translate LMDB read errors into `StoreCorrupt` or `StoreFailed`."""
    try:
        yield
    except (lmdb.CorruptedError, lmdb.PageNotFoundError) as error:
        raise StoreCorrupt(f"{path} is damaged: {error}. {CORRUPTION_HINT}") from error
    except lmdb.Error as error:
        raise StoreFailed(f"cannot read from {path}: {error}") from error


def write_failure(env: lmdb.Environment, path: Path, error: Exception) -> StoreFailed:
    """Return an exception that gives the cause of a failed write and the remedy."""
    if isinstance(error, lmdb.MapFullError):
        size = env.info()["map_size"]
        return StoreFailed(
            f"the store in {path} is full ({size} bytes): increase store_bytes_max and restart "
            "this node. Confirmed data is safe."
        )
    # LMDB reports a partial write to a full disk as a generic I/O error.
    if isinstance(error, lmdb.DiskError) or free_bytes(path) < FULL_BELOW_BYTES:
        return _disk_full(path, error)
    return StoreFailed(f"cannot write to {path}; check the disk: {error}")


def _disk_full(path: Path, detail: object) -> DiskFull:
    return DiskFull(
        f"the disk that holds {path} is full: free some space or enlarge the disk. Confirmed data "
        f"is safe. ({detail})"
    )


def free_map_bytes(env: lmdb.Environment) -> int:
    """Return the bytes left in LMDB's memory map beyond the highest page ever used."""
    info = env.info()
    return int(info["map_size"] - (info["last_pgno"] + 1) * env.stat()["psize"])


def free_bytes(path: Path) -> int:
    """Return the free space, in bytes, on the file system that contains `path`."""
    disk = os.statvfs(path)
    return disk.f_bavail * disk.f_frsize
