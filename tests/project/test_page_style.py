"""The manual describes only the current product, and its index links to every page."""

import re
from pathlib import Path

import pytest

ROOT = Path(__file__).resolve().parents[2]
PAGES = [str(page.relative_to(ROOT)) for page in sorted((ROOT / "docs").rglob("*.md"))]
INDEX = "docs/README.md"
_HISTORY = re.compile(r"since then|the version before|used to be|previously|in the past", re.I)
"""Phrases that belong in a commit message or the changelog."""
_COMMIT = re.compile(
    r"(?<![\w-])g?(?=[a-f]*\d)(?:(?=\d*[a-f])|(?=0))(?:[0-9a-f]{7,12}|[0-9a-f]{40})(?![\w-])"
)
"""A commit hash, unless it could be a word, a number or part of a UUID."""


@pytest.mark.parametrize("page", ["README.md", "CONTRIBUTING.md", *PAGES])
def test_docs_page_does_not_describe_project_history(page: str) -> None:
    assert _HISTORY.findall((ROOT / page).read_text()) == []


@pytest.mark.parametrize("page", ["README.md", "CHANGELOG.md", *PAGES])
def test_commits_appear_only_in_the_tables_of_versions_and_formats(page: str) -> None:
    text = (ROOT / page).read_text()
    if page == "docs/reference/compatibility.md":
        section = text.split("### Versions and formats\n")[1].split("\n#")[0]
        assert _COMMIT.search(section)
        text = text.replace(section, re.sub(r"(?m)^\|.*", "", section))
    assert _COMMIT.findall(text) == []


@pytest.mark.parametrize("page", PAGES)
def test_index_links_to_docs_page(page: str) -> None:
    index = ROOT / "README.md" if page == INDEX else ROOT / INDEX
    assert f"]({(ROOT / page).relative_to(index.parent)})" in index.read_text()
