"""Portable fsync functions that return only once the data is on stable storage.

             Linux         macOS                     Windows (backups only)
data         fdatasync     fcntl F_FULLFSYNC         fsync
files        fsync         fcntl F_FULLFSYNC         fsync
directories  fsync         fcntl F_FULLFSYNC         not supported

On macOS, plain `fsync` leaves data in the drive's volatile cache, where a power failure can lose
it.
"""

import errno
import os
from pathlib import Path

try:
    from fcntl import F_FULLFSYNC, fcntl  # type: ignore[attr-defined,unused-ignore]
except ImportError:  # not macOS
    F_FULLFSYNC = 0

_NOT_SUPPORTED = (errno.ENOTSUP, errno.ENOTTY, errno.EINVAL)
"""Errors from file systems that do not support F_FULLFSYNC, such as network file systems."""


def _sync_fully(file: int) -> None:
    try:
        fcntl(file, F_FULLFSYNC)
    except OSError as error:
        if error.errno not in _NOT_SUPPORTED:
            raise
        os.fsync(file)


sync_file = _sync_fully if F_FULLFSYNC else os.fsync
"""Flush an open file to stable storage. Raises `OSError` on failure."""

sync_data = getattr(os, "fdatasync", sync_file)
"""Flush a file's data to stable storage. Faster than `sync_file` if the size is unchanged."""


def sync_directory(path: Path) -> None:
    """Fsync a directory to make its entries durable."""
    if not hasattr(os, "O_DIRECTORY"):  # Windows
        return
    directory = os.open(path, os.O_RDONLY | os.O_DIRECTORY)
    try:
        sync_file(directory)
    finally:
        os.close(directory)
