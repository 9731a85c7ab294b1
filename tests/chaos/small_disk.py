"""A small, separate file system for a node's data, which tests can fill."""

import errno
import os
import shutil
import subprocess
from contextlib import ExitStack
from pathlib import Path

DISK_BYTES = 256 << 20
CHUNK = bytes(1 << 20)


class SmallDisk:
    """A tmpfs that stays mounted until `stack` closes. Without root, `mounted` is false."""

    def __init__(self, folder: Path, stack: ExitStack, size: int = DISK_BYTES) -> None:
        self.size = size
        folder.mkdir(parents=True)
        command = ["mount", "-t", "tmpfs", "-o", f"size={size}", "tmpfs", str(folder)]
        self.mounted = (
            os.geteuid() == 0
            and subprocess.run(command, capture_output=True, check=False).returncode == 0
        )
        if self.mounted:
            stack.callback(subprocess.run, ["umount", "--lazy", str(folder)], check=True)
        self._filler = folder / "filler"

    def fill(self, leaving: int = 0) -> None:
        """Use up the free space, except for `leaving` bytes."""
        with self._filler.open("wb", buffering=0) as file:
            if leaving:
                os.posix_fallocate(file.fileno(), 0, shutil.disk_usage(self._filler).free - leaving)
                return
            for chunk in (CHUNK, CHUNK[:4096]):
                try:
                    while True:
                        file.write(chunk)
                except OSError as error:
                    if error.errno != errno.ENOSPC:
                        raise

    def free(self) -> None:
        """Release the space that `fill` used."""
        self._filler.unlink(missing_ok=True)
