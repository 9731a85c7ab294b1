"""Keeps the store's mapped pages from inflating the process's resident memory.

The store is read through a memory map, and every page that has been read stays in the resident set
until the kernel reclaims it or the process releases it. Releasing a page is cheap, because it stays
in the page cache and is mapped again on the next read. The resident set then reflects the memory
that the process really needs, which is what memory limits and monitoring should see.
"""

import ctypes
import os
from pathlib import Path

_STATM = "/proc/self/statm"
_DONT_NEED = 4
"""The value of MADV_DONTNEED, which releases mapped pages without modifying the file."""


class ResidentMemory:
    """Limits the resident pages of a mapped file. Has no effect on systems without /proc."""

    def __init__(self, file: Path, bytes_max: int) -> None:
        """Set `bytes_max` as the limit on file-backed pages in the resident set.

        The limit covers all mapped files, but only the pages of `file` are released.
        """
        self._file = os.path.realpath(file)
        self._bytes_max = bytes_max
        self._page_bytes = os.sysconf("SC_PAGE_SIZE")
        self._maps = Path("/proc/self/maps")
        self._madvise = ctypes.CDLL(None, use_errno=True).madvise
        self._madvise.argtypes = (ctypes.c_void_p, ctypes.c_size_t, ctypes.c_int)
        self.here = os.path.exists(_STATM)

    def resident_bytes(self) -> int:
        """Return the size of the file-backed pages in this process's resident set."""
        # Use `os.open`, because a Python file object would cost 5% of an idle node's CPU time.
        statm = os.open(_STATM, os.O_RDONLY)
        try:
            return int(os.read(statm, 256).split()[2]) * self._page_bytes
        finally:
            os.close(statm)

    def limit(self) -> bool:
        """Release the file's pages if the limit is exceeded. Return whether they were released.

        Also return False if /proc cannot be read, which happens when file descriptors run out.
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
