"""The manual describes only the current product, and the README links to every page."""

from __future__ import annotations

import re
from pathlib import Path

import pytest

ROOT = Path(__file__).resolve().parents[2]
PAGES = [str(page.relative_to(ROOT)) for page in sorted((ROOT / "docs").rglob("*.md"))]
_HISTORY = re.compile(r"since then|the version before|used to be|previously|in the past", re.I)
"""Phrases that belong in a commit message or the changelog."""


@pytest.mark.parametrize("page", ["README.md", "CONTRIBUTING.md", *PAGES])
def test_docs_page_does_not_describe_project_history(page: str) -> None:
    assert _HISTORY.findall((ROOT / page).read_text()) == []


@pytest.mark.parametrize("page", PAGES)
def test_readme_links_to_docs_page(page: str) -> None:
    assert f"]({page}" in (ROOT / "README.md").read_text()
