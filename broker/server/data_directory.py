"""Examines what a node's data path leads to, which a mount can change at any time."""

import asyncio
import os
from pathlib import Path
from typing import Final, NamedTuple

from broker.core.cluster.members.data_state import Contents
from broker.server.markers import Marker
from raftlog.store.environment import DATA_FILE
from raftlog.store.peek import is_new, peek_disk_id

QUIET_S: Final = 1.0
"""How long a changed directory must stay the same, because its files may still be being copied."""


class DataChanged(Exception):
    """The data directory no longer has the contents on which a decision was based."""


class Stamp(NamedTuple):
    """One version of a file."""

    file: tuple[int, int]  #: device and inode
    size: int
    modified_ns: int


def stamp_of(file: Path | str, dir_fd: int | None = None) -> Stamp | None:
    """Return a file's stamp, or None if it is missing or inaccessible."""
    try:
        found = os.stat(file, dir_fd=dir_fd)
    except OSError:
        return None
    return Stamp((found.st_dev, found.st_ino), found.st_size, found.st_mtime_ns)


class OpenFile:
    """The data file that a directory had when its store was opened."""

    def __init__(self, directory: Path) -> None:
        self.directory = directory
        self._opened = stamp_of(directory / DATA_FILE)

    def stamp(self) -> Stamp | None:
        """Return the file's current stamp, or None if the path no longer leads to it."""
        now = stamp_of(self.directory / DATA_FILE)
        return now if now and self._opened and now.file == self._opened.file else None


def examine(path: Path) -> Contents:
    """Read a directory. The stamp is taken first, so `has_changed` covers a concurrent change."""
    return _outline(path)._replace(has_store=not is_new(path), disk=peek_disk_id(path))


def has_changed(path: Path, found: Contents) -> bool:
    """Return whether the data file or a marker has changed, without opening the store."""
    return _outline(path) != found._replace(has_store=False, disk=b"")


def _outline(path: Path) -> Contents:
    return Contents(
        stamp_of(path / DATA_FILE),
        is_requested=Marker.REQUESTED.is_in(path),
        outdated=Marker.OUTDATED.read(path),
        kept=Marker.KEEP.read(path),
        is_held=Marker.RECOVERY.is_in(path),
    )


async def wait_until_quiet(path: Path) -> None:
    """Return once no file in a directory has changed for `QUIET_S`."""
    before = None
    while (stamps := _all_stamps(path)) != before:
        before = stamps
        await asyncio.sleep(QUIET_S)


def _all_stamps(path: Path) -> dict[str, Stamp | None]:
    try:
        return {each.name: stamp_of(each) for each in path.iterdir()}
    except OSError:
        return {}
