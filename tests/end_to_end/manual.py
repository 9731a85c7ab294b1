"""Extracts the programs from a page of the manual."""

from __future__ import annotations

import re
from pathlib import Path

BLOCK = re.compile(r"^```python\n(.*?)^```", re.MULTILINE | re.DOTALL)
URL = re.compile(r"raftmqs?://[\w.,:]+(?://|(?=\?))(?:;raftmqs?://[\w.:]+//)*(\?[^\"'\s]*)?")
SAFE = "safe_defaults=1"


def with_url(text: str, url: str) -> str:
    """Point an example at the cluster of `url`, and keep its option for the safe defaults."""
    return URL.sub(lambda old: f"{url}?{SAFE}" if SAFE in old[0] else url, text)


def programs(page: Path) -> list[str]:
    return BLOCK.findall(page.read_text())
