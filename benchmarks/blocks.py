"""Generated blocks of a Markdown page, each delimited by two marker comments."""

import os
import platform
import re
from collections.abc import Sequence
from pathlib import Path

from benchmarks.optimized_python import describe_python
from tests.support.cluster import ROOT

PAGE = ROOT / "docs" / "reference" / "benchmarks.md"
CHART_PREFIX = "../performance"
"""Start of the path of each chart, relative to `PAGE`."""
WRITERS = {"shapes": "bench-shapes"}
"""The make targets of the blocks that `bench-report` does not write."""


class NoBlock(Exception):
    """The page lacks the markers of a block."""


def markers(name: str) -> tuple[str, str]:
    """Return the block's start and end markers."""
    target = WRITERS.get(name, "bench-report")
    return f"<!-- {name}: written by `make {target}` -->", f"<!-- end of {name} -->"


def around(page: Path, name: str) -> tuple[str, str]:
    """Return the text before and after the block. Raise `NoBlock` if the page lacks it."""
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
    """Format a table whose first line is the header."""
    drawn = [f"|{'|'.join(f' {cell} ' if cell else ' ' for cell in cells)}|" for cells in lines]
    return "\n".join([drawn[0], "|---" * len(lines[0]) + "|", *drawn[1:]])


def machine() -> str:
    """Describe the hardware and the Python build."""
    found = re.search(r"model name\s*: (.*)", Path("/proc/cpuinfo").read_text())
    processor = found[1] if found else platform.machine()
    return f"{os.cpu_count()} cores of {processor}, {describe_python()}"


def measured_with(command: str, hardware: str) -> str:
    """Return the sentence that opens each block."""
    return f"Measured with `{command}` on {hardware}."
