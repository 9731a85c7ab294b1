"""File permissions of the data directory, which keep messages private to the node's user.

If all users have access to the directory, this is assumed to be accidental, and the access is
revoked. Access for the group alone is assumed to be deliberate, for example for backups, and is
left unchanged. The files follow the permissions of the directory.
"""

import os
from contextlib import suppress
from pathlib import Path
from stat import S_IMODE, S_IRWXG, S_IRWXO, S_ISGID, S_ISVTX
from typing import Final

from raftlog.store.environment import DATA_FILE, FAILED_FILE, FILE_MODE, LOCK_FILE

DIRECTORY_MODE: Final = 0o700
READ_WRITE_GROUP: Final = 0o060

_FILES: Final = (DATA_FILE, "lock.mdb", LOCK_FILE, FAILED_FILE, "journal")
_OTHERS: Final = (
    "journal.new",
    "compacted",
    "lost+found",
    "audit.log",
    "audit.new",
    "ballast",
    "queue-history",
)


def restrict_permissions(path: Path) -> None:
    """Revoke other users' access to a data directory and its files.

    Files owned by another user are left unchanged. So is a directory that also contains unrelated
    files, such as a home directory or /tmp.
    """
    with suppress(OSError):
        mode = S_IMODE(path.stat().st_mode)
        if mode & S_IRWXO and not mode & S_ISVTX and _has_only_node_files(path):
            # The setgid bit indicates that group access is intentional.
            mode &= ~(S_IRWXO if mode & S_ISGID else S_IRWXO | S_IRWXG)
            path.chmod(mode)
        wanted = FILE_MODE if mode & S_IRWXO else FILE_MODE | mode & READ_WRITE_GROUP
        for name in _FILES:
            with suppress(OSError):
                if S_IMODE((path / name).stat().st_mode) != wanted:
                    (path / name).chmod(wanted)


def _has_only_node_files(path: Path) -> bool:
    """Return whether the directory contains only a node's files.

    Hidden files are ignored, because the directory may be the home directory of the node's user.
    """
    return all(name in _FILES or name in _OTHERS or name[0] == "." for name in os.listdir(path))
