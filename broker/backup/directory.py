"""A directory of dated backups: their names, their retention, and the space that they may use."""

import errno
import re
import shutil
import time
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from broker.backup.file_format import remove_abandoned

RESERVE_SHARE: Final = 0.1
RESERVE_BYTES_MAX: Final = 5 << 30
"""Backups leave `RESERVE_SHARE` of the disk free, up to this size, because a node may share it."""


@dataclass(frozen=True, slots=True)
class BackupDirectory:
    """The files of one job, such as `n1-20270102T030000Z.backup`. Other files are never changed."""

    path: Path
    prefix: str

    def next_file(self) -> Path:
        """Delete the partial files of killed runs, and return the path for a new backup."""
        remove_abandoned(self.path, f"{self.prefix}-????????T??????Z.backup")
        return self.path / f"{self.prefix}-{time.strftime('%Y%m%dT%H%M%SZ', time.gmtime())}.backup"

    def check_space(self) -> None:
        """Raise `OSError` if the disk's free space has fallen to the reserve."""
        disk = shutil.disk_usage(self.path)
        reserve = min(int(disk.total * RESERVE_SHARE), RESERVE_BYTES_MAX)
        if disk.free < reserve:
            text = f"backups must leave {reserve >> 20:,} MiB of the disk free"
            raise OSError(errno.ENOSPC, f"{text}; delete old backups, or enlarge the disk")

    def expired(self, newest: Path, keep: int) -> list[Path]:
        """Return all backups but the last `keep`, and the first on each of the last `keep` days.

        Only days with a backup count, so neither an outage nor many runs in one day displace older
        days. Files dated after `newest` are ignored, because one of the two dates is incorrect.
        """
        dated = re.compile(rf"{re.escape(self.prefix)}-(\d{{8}})T\d{{6}}Z\.backup")
        files: list[Path] = []
        first_by_day: dict[str, Path] = {}
        for file in sorted(self.path.iterdir()):
            if (match := dated.fullmatch(file.name)) and file <= newest and file.is_file():
                files.append(file)
                first_by_day.setdefault(match[1], file)
        daily = set([*first_by_day.values()][-keep:])
        return [file for file in files[:-keep] if file not in daily]
