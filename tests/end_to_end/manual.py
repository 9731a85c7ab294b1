"""Extracts the programs from a page of the manual."""

from __future__ import annotations

import re
from pathlib import Path

BLOCK = re.compile(r"^```python\n(.*?)^```", re.MULTILINE | re.DOTALL)
URL = re.compile(r"raftmqs?://[\w.,:]+//(?:;raftmqs?://[\w.:]+//)*(\?[^\"\s]*)?")


def programs(page: Path) -> list[str]:
    return BLOCK.findall(page.read_text())
