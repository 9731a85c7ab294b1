"""Extracts the programs from a page of the manual."""

import re
from pathlib import Path

BLOCK = re.compile(r"^```python\n(.*?)^```", re.MULTILINE | re.DOTALL)
URL = re.compile(
    r"raftmqs?://[\w.,:]+(?://|(?=\?)|(?<=127\.0\.0\.1)(?=\"))(?:;raftmqs?://[\w.:]+//)*(\?[^\"'\s]*)?"
)


def with_url(text: str, url: str) -> str:
    """Point an example at the cluster of `url`."""
    return URL.sub(lambda _: url, text)


def programs(page: Path) -> list[str]:
    return BLOCK.findall(page.read_text())
