"""The parts of a page that `make bench-report` writes: each stands between two markers."""

from __future__ import annotations

import os
import platform
import re
from collections.abc import Sequence
from pathlib import Path

from tests.bench.optimized_python import described
from tests.support.cluster import ROOT

PAGE = ROOT / "docs" / "performance.md"


class NoBlock(Exception):
    """A page lacks the markers of a block."""


def markers(name: str) -> tuple[str, str]:
    """The lines before and after the block of this name."""
    return f"<!-- {name}: written by `make bench-report` -->", f"<!-- end of {name} -->"


def around(page: Path, name: str) -> tuple[str, str]:
    """All of the page before the block, and all after it. Raise `NoBlock` if it has none."""
    begin, end = markers(name)
    before, _, rest = page.read_text().partition(begin)
    _, found, after = rest.partition(end)
    if not found:
        raise NoBlock(f"{page} lacks the lines {begin} and {end}")
    return before + begin, end + after


def write(page: Path, name: str, text: str) -> None:
    """Replace one block, and leave the rest of the page as it is."""
    before, after = around(page, name)
    page.write_text(f"{before}\n{text}\n{after}")


def markdown(lines: Sequence[Sequence[str]]) -> str:
    """A table whose first line is its head."""
    drawn = [f"|{'|'.join(f' {cell} ' if cell else ' ' for cell in cells)}|" for cells in lines]
    return "\n".join([drawn[0], "|---" * len(lines[0]) + "|", *drawn[1:]])


def machine() -> str:
    """Where this is measured, and with which Python."""
    found = re.search(r"model name\s*: (.*)", Path("/proc/cpuinfo").read_text())
    processor = found[1] if found else platform.machine()
    return f"{os.cpu_count()} cores of {processor}, {described()}"
