"""Configures glibc to return freed memory to the system, for example after a password check.

glibc allocates a large block with `mmap` and unmaps it when it is freed. It then raises its mmap
threshold to the size of that block, so the next such block stays in the heap permanently, once per
thread. Setting the threshold explicitly disables this adjustment.
"""

import ctypes
import functools

LARGE_BYTES = 16 << 20
"""Allocation size from which glibc uses `mmap`. A password check with scrypt just exceeds it."""

_M_TRIM_THRESHOLD = -1
_M_MMAP_THRESHOLD = -3


@functools.cache
def return_large_blocks() -> None:
    """Set glibc's mmap and trim thresholds, once. Has no effect with other C libraries."""
    if (set_option := getattr(ctypes.CDLL(None), "mallopt", None)) is not None:
        set_option(_M_MMAP_THRESHOLD, LARGE_BYTES)
        set_option(_M_TRIM_THRESHOLD, 2 * LARGE_BYTES)  # the ratio that glibc itself uses


def release_free_memory() -> None:
    """Return unused heap memory to the operating system."""
    if (trim := getattr(ctypes.CDLL(None), "malloc_trim", None)) is not None:
        trim(0)
