"""A real file system in an image file."""

import os
import shutil
import subprocess
from contextlib import contextmanager

import pytest


@contextmanager
def loop_disk(folder, kind, size):
    """Mount a new file system of `size` bytes at `folder`, or skip the test."""
    if os.geteuid() != 0:
        pytest.skip("mounting a file system needs root")
    if not shutil.which(f"mkfs.{kind}"):
        pytest.skip(f"needs mkfs.{kind}")
    folder.mkdir(parents=True)
    image = folder.with_suffix(".image")
    try:
        image.touch()
        os.truncate(image, size)
        subprocess.run([f"mkfs.{kind}", "-q", image], capture_output=True, check=True)
        done = subprocess.run(
            ["mount", "-o", "loop", image, folder], capture_output=True, text=True
        )
    finally:
        image.unlink()  # the loop device keeps it, and is detached by the unmount
    if done.returncode:
        pytest.skip(f"cannot mount {kind} here: {done.stderr.strip()}")
    try:
        yield folder
    finally:
        subprocess.run(["umount", "--lazy", folder], check=True)
