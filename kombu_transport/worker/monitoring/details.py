"""Measures what a worker reports only on request: its memory and its software versions."""

from __future__ import annotations

import mmap
import platform
from collections.abc import Iterable
from contextlib import suppress
from pathlib import Path

import celery
import kombu

from broker.version import __version__


def software_versions() -> dict[str, str]:
    return {
        "RaftMQ": __version__,
        "Celery": celery.__version__,
        "Kombu": kombu.__version__,
        "Python": platform.python_version(),
    }


def resident_bytes(pids: Iterable[int]) -> int | None:
    """Return the total resident memory of some processes, or None if none can be measured."""
    pages = 0
    for pid in pids:
        with suppress(OSError):  # the process has exited, or this is not Linux
            pages += int(Path(f"/proc/{pid}/statm").read_bytes().split()[1])
    return pages * mmap.PAGESIZE or None
