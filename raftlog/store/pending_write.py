"""A write split into phases, so that a background thread can wait for the disk.

The thread that owns the store prepares a `PendingWrite`. Any one thread then calls `sync`, which
fills the LMDB transaction, calls its `filled` callback and waits for the disk. Finally, the owning
thread calls `end`. Until then, reads see the previous state.

The owning thread must not use the store until `filled` is called, and must not start another write
before `end`.
"""

from collections.abc import Callable
from typing import NamedTuple


def _nothing() -> None: ...


class PendingWrite(NamedTuple):
    """A write that has been validated and encoded but is not yet durable."""

    sync: Callable[[Callable[[], None]], None]
    """Function that makes the write durable, or raises `StoreFailed`.

    Its argument is the `filled` callback, which signals that the store can be read again.
    """
    end: Callable[[], None]
    """Function that makes the write visible to reads. Call it only after `sync` has succeeded."""
    fills: bool
    """Whether `sync` starts with exclusive use of the store. Only then does it call `filled`."""

    def run(self) -> None:
        """Perform the whole write in the calling thread."""
        self.sync(_nothing)
        self.end()
