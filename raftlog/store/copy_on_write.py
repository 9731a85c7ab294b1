"""Detects whether overwriting a page of a file needs a new block on the disk.

btrfs, ZFS and bcachefs never overwrite a block, and keep the old one while a snapshot has it. XFS
does so only for the blocks that a file shares with a reflink copy, which `cp` makes by default.
"""

import os
import sys
from contextlib import suppress
from pathlib import Path
from struct import Struct
from typing import Final
lazy import ctypes
lazy import fcntl  # Windows lacks it, and backups must work there

BTRFS: Final = 0x9123683E
ZFS: Final = 0x2FC12FC1
BCACHEFS: Final = 0xCA451A4E
XFS: Final = 0x58465342

EXTENTS_MAX: Final = 128
"""Number of extents examined per check. A new copy shares all of them, so any check detects it."""

_FS_IOC_FIEMAP: Final = 0xC020660B
_REQUEST: Final = Struct("=QQIII4x")  # start, length, flags, extents returned, extents wanted
_EXTENT: Final = Struct("=Q8xQ16xI12x")  # start, length, flags
_LAST, _SHARED = 0x1, 0x2000


def file_system_type(path: Path) -> int:
    """Return the magic number of the file system that contains `path`, or 0 if it is unknown."""
    if sys.platform != "linux":
        return 0
    result = (ctypes.c_ulong * 32)()  # larger than `struct statfs`, which starts with the type
    return 0 if ctypes.CDLL(None).statfs(os.fsencode(path), result) else result[0] & 0xFFFFFFFF


class CopyOnWriteDetector:
    def __init__(self, file: Path) -> None:
        self._file, self._type = file, file_system_type(file)
        self._offset = 0  #: where the search for a shared extent continues
        self._is_shared = self._has_found = False  # in the last whole pass, and in this one

    def check(self) -> bool:
        """Return whether overwriting a part of the file may use up free disk space."""
        if self._type != XFS:
            return self._type in (BTRFS, ZFS, BCACHEFS)
        with suppress(OSError):  # as without file descriptors; the last result stands
            self._search()
        return self._is_shared or self._has_found

    def _search(self) -> None:
        extents = _read_extents(self._file, self._offset)
        self._has_found |= any(flags & _SHARED for *_, flags in extents)
        start, length, flags = extents[-1] if extents else (0, 0, _LAST)
        self._offset = start + length
        if flags & _LAST:
            self._offset, self._is_shared, self._has_found = 0, self._has_found, False


def _read_extents(file: Path, offset: int) -> list[tuple[int, ...]]:
    buffer = bytearray(_REQUEST.size + EXTENTS_MAX * _EXTENT.size)
    _REQUEST.pack_into(buffer, 0, offset, sys.maxsize, 0, 0, EXTENTS_MAX)
    with file.open("rb", buffering=0) as opened:
        fcntl.ioctl(opened, _FS_IOC_FIEMAP, buffer)
    count = _REQUEST.unpack_from(buffer)[3]
    return list(_EXTENT.iter_unpack(buffer[_REQUEST.size :]))[:count]
