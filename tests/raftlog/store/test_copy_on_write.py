"""Tests the detection of copy-on-write on real file systems."""

import os
import subprocess

import pytest

from raftlog.store.copy_on_write import EXTENTS_MAX, CopyOnWriteDetector
from tests.support.loop_disk import loop_disk

pytestmark = pytest.mark.slow

DISK_BYTES = 320 << 20  # mkfs.xfs requires 300 MB
STEP = 1 << 17
CHECKS = 3  # for a pass over the file


def write_extents(file, count):
    with file.open("r+b" if file.exists() else "wb", buffering=0) as opened:
        for number in range(count):
            os.pwrite(opened.fileno(), bytes(4096), number * STEP)
        os.fsync(opened.fileno())


@pytest.mark.parametrize(("kind", "expected"), [("ext4", False), ("xfs", False), ("btrfs", True)])
def test_file_without_copy_depends_on_file_system(tmp_path, kind, expected):
    with loop_disk(tmp_path / "disk", kind, DISK_BYTES) as disk:
        write_extents(disk / "file", 1)
        assert CopyOnWriteDetector(disk / "file").check() is expected


def test_reflink_copy_counts_while_it_shares_any_extent(tmp_path):
    with loop_disk(tmp_path / "disk", "xfs", DISK_BYTES) as disk:
        file, copy, count = disk / "file", disk / "copy", CHECKS * EXTENTS_MAX
        file.touch()
        os.truncate(file, count * STEP)  # XFS preallocates at the end of a growing file
        write_extents(file, count)
        detector = CopyOnWriteDetector(file)
        assert not detector.check()
        subprocess.run(["cp", "--reflink=always", file, copy], check=True)
        assert detector.check()
        write_extents(file, count - 1)
        assert all(detector.check() for _ in range(3 * CHECKS))
        os.truncate(copy, 0)
        assert not [detector.check() for _ in range(2 * CHECKS)][-1]
