"""Detects data directories on network file systems, where LMDB is unsafe.

LMDB memory-maps its file, and network file systems don't reliably support fsync, locks or coherent
shared mappings.
"""

import os
from pathlib import Path
from typing import Final

MOUNTS: Final = Path("/proc/self/mountinfo")

_REMOTE: Final = frozenset(
    [
        "9p",
        "afs",
        "beegfs",
        "ceph",
        "cifs",
        "fuse.ceph",
        "fuse.glusterfs",
        "fuse.sshfs",
        "glusterfs",
        "gpfs",
        "lustre",
        "nfs",
        "nfs4",
        "smb3",
        "smbfs",
        "virtiofs",
    ]
)


def remote_file_system(directory: Path, mounts: Path | None = None) -> str:
    """Return the type of the network file system that holds a directory, or "" if it is local.

    The directory need not exist yet. The result is also "" if the type is unknown, as it is on
    systems other than Linux.
    """
    there = next(place for place in (directory, *directory.absolute().parents) if place.exists())
    try:
        device = os.stat(there).st_dev
        lines = (mounts or MOUNTS).read_text(errors="replace").splitlines()
    except OSError:
        return ""
    number = f"{os.major(device)}:{os.minor(device)}"
    for line in lines:
        # 36 35 98:0 /root /mount/point options - type source options
        mount, _, rest = line.partition(" - ")
        kind = rest.partition(" ")[0]
        if mount.split(" ")[2] == number and kind in _REMOTE:
            return kind
    return ""
