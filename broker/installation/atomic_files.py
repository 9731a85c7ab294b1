"""Writes files so that an interruption leaves the old or the new one, and no readable secret."""

import os
from pathlib import Path
from typing import Final

from raftlog.store.disk_sync import sync_directory, sync_file

PRIVATE: Final = 0o600
PUBLIC: Final = 0o644


def write_file(path: Path, data: bytes, mode: int = PRIVATE) -> None:
    """Create or replace a file durably. If root replaces a file, it keeps its owner.

    Raises:
        OSError: The file is unchanged.
    """
    path = path.resolve()
    partial = path.with_name(f".{path.name}.partial")
    partial.unlink(missing_ok=True)
    try:
        with open(partial, "xb", opener=lambda name, flags: os.open(name, flags, PRIVATE)) as file:
            file.write(data)
            file.flush()
            if is_root() and path.exists():
                os.chown(partial, path.stat().st_uid, path.stat().st_gid)
            partial.chmod(mode)
            sync_file(file.fileno())
        partial.replace(path)
    finally:
        partial.unlink(missing_ok=True)
    sync_directory(path.parent)


def is_root() -> bool:
    return hasattr(os, "geteuid") and os.geteuid() == 0
