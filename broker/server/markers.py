"""Small files that record what must happen to a data directory.

They are outside the store, so that they work while it is damaged or locked by a running node.
"""

import logging
import os
from contextlib import suppress
from enum import StrEnum
from pathlib import Path

from raftlog.store.disk_sync import sync_directory, sync_file

log = logging.getLogger("raftmq.node")


class Marker(StrEnum):
    """The names of the files. A rebuild removes them."""

    REQUESTED = "rebuild.requested"  #: an operator has asked for a rebuild
    OUTDATED = "rebuild.required"  #: the store has lost writes, and must not vote again
    KEEP = "keep"  #: the store contradicts its peers, so only an operator may replace it
    RECOVERY = "recovery.hold"  #: the node stays out of its cluster during an in-place recovery

    def is_in(self, directory: Path) -> bool:
        return os.path.exists(directory / self.value)  # unlike `Path.exists`, this never raises

    def read(self, directory: Path) -> str:
        """Return the recorded reason, or "" if the directory does not have this marker."""
        if not self.is_in(directory):
            return ""
        path = directory / self.value
        reason = ""
        with suppress(OSError):  # an unreadable marker counts too
            reason = path.read_text("utf-8", "replace").strip()
        return reason or f"{path} exists"

    def write(self, directory: Path, reason: str) -> None:
        """Create the marker durably. Raise `OSError` on failure."""
        with (directory / self.value).open("wb", buffering=0) as file:
            with suppress(OSError):  # an empty marker counts too, and fits on a full disk
                file.write(f"{reason}\n".encode())
            sync_file(file.fileno())
        sync_directory(directory)

    def remove(self, directory: Path) -> None:
        """Delete the marker durably, if it exists. Raise `OSError` on failure."""
        (directory / self.value).unlink(missing_ok=True)
        sync_directory(directory)

    def try_write(self, directory: Path, reason: str) -> None:
        """Create the marker, or log why that failed."""
        try:
            self.write(directory, reason)
        except OSError as error:
            log.error("cannot write %s: %s", directory / self.value, error)
