"""Keeps the mapped pages of the store from filling this process's resident memory.

The process reads the store through a memory mapping of the store's file. Every page that was ever
read stays in the resident set until the kernel needs the memory, or until the process releases
the page. Releasing a page costs nothing: the page stays in the kernel's file cache, and is mapped
again when it is next read. The resident set then shows the memory that the process really needs.
Memory limits and monitoring should see that number.
"""

from __future__ import annotations

import ctypes
import os
from pathlib import Path

_STATM = "/proc/self/statm"
_DONT_NEED = 4
"""MADV_DONTNEED: in a shared mapping of a file this changes no byte of the file."""


class ResidentMemory:
    """The pages of one mapped file in this process. Does nothing without /proc (not Linux)."""

    def __init__(self, file: Path, bytes_max: int) -> None:
        """bytes_max: limit for the pages of all files in the resident set.

        Above this limit the pages of `file` are released.
        """
        self._file = os.path.realpath(file)
        self._bytes_max = bytes_max
        self._page_bytes = os.sysconf("SC_PAGE_SIZE")
        self._maps = Path("/proc/self/maps")
        self._madvise = ctypes.CDLL(None, use_errno=True).madvise
        self._madvise.argtypes = (ctypes.c_void_p, ctypes.c_size_t, ctypes.c_int)
        self.here = os.path.exists(_STATM)

    def resident_bytes(self) -> int:
        """Return the size of the pages of files in this process's resident set."""
        # Without a file object, which would take a twentieth of an idle node's CPU time.
        statm = os.open(_STATM, os.O_RDONLY)
        try:
            return int(os.read(statm, 256).split()[2]) * self._page_bytes
        finally:
            os.close(statm)

    def limit(self) -> bool:
        """Release the file's pages if there are too many. Return whether there were.

        Return False too if that is unknown: /proc cannot be read when no file descriptor is left.
        """
        try:
            if not self.here or self.resident_bytes() <= self._bytes_max:
                return False
            mappings = self._mappings()
        except OSError:
            return False
        for begin, end in mappings:
            self._madvise(begin, end - begin, _DONT_NEED)
        return True

    def _mappings(self) -> list[tuple[int, int]]:
        found = []
        for line in self._maps.read_text().splitlines():
            span, _, rest = line.partition(" ")
            if rest.endswith(f" {self._file}"):
                begin, end = span.split("-")
                found.append((int(begin, 16), int(end, 16)))
        return found
