"""A write in steps, so that another thread can wait for the disk.

    the store's thread    start ............. reads the store as it was before .......... end
    any one thread              sync: fills LMDB's transaction | waits for the disk
                                                               ^ `filled`

Until `filled` is called, the store's thread must not use the store. It starts no other write before
`end`.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import NamedTuple


def _nothing() -> None: ...


class PendingWrite(NamedTuple):
    """A write that is checked and encoded, and not yet on the disk."""

    sync: Callable[[Callable[[], None]], None]
    """Make it durable, or raise `StoreFailed`. The argument is `filled`."""
    end: Callable[[], None]
    """Let the store show it. Call this only if `sync` has returned."""
    fills: bool
    """Whether `sync` uses the store at first. If not, it does not call `filled`."""

    def run(self) -> None:
        """Do all steps in this thread."""
        self.sync(_nothing)
        self.end()
