"""Makes glibc give free memory back to the system, such as that of a password check.

glibc maps a large block by itself, and unmaps it when it is freed. But then it raises its limit for
"large" to that size, and keeps the next such block for good, in each thread that has had one. A
limit that a program has set is not raised.
"""

from __future__ import annotations

import ctypes
import functools

LARGE_BYTES = 16 << 20
"""`hashlib.scrypt` takes a little more than this; see `broker.security.credentials`."""

_M_TRIM_THRESHOLD = -1
_M_MMAP_THRESHOLD = -3


@functools.cache
def return_large_blocks() -> None:
    """Set the limit, once. With another C library this does nothing."""
    if (set_option := getattr(ctypes.CDLL(None), "mallopt", None)) is not None:
        set_option(_M_MMAP_THRESHOLD, LARGE_BYTES)
        set_option(_M_TRIM_THRESHOLD, 2 * LARGE_BYTES)  # as glibc does when it raises the limit


def release_free_memory() -> None:
    """Return the free parts of the heap to the system."""
    if (trim := getattr(ctypes.CDLL(None), "malloc_trim", None)) is not None:
        trim(0)
