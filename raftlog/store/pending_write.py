"""A write split into phases, so that a background thread can wait for the disk.

    store thread          start ............. reads see the previous state ............. end
    any one thread              sync: fills the LMDB transaction | waits for the disk
                                                                 ^ `filled`

The store thread must not use the store until `filled` is called, and must not start another write
before `end`.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import NamedTuple


def _nothing() -> None: ...


class PendingWrite(NamedTuple):
    """A write that has been validated and encoded but is not yet durable."""

    sync: Callable[[Callable[[], None]], None]
    """Make the write durable, or raise `StoreFailed`. Takes the `filled` callback."""
    end: Callable[[], None]
    """Make the write visible in the store. Call this only after `sync` has succeeded."""
    fills: bool
    """Whether `sync` starts by using the store. If False, it never calls `filled`."""

    def run(self) -> None:
        """Perform the whole write in the calling thread."""
        self.sync(_nothing)
        self.end()
