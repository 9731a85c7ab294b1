"""The pytest option `--suite`, with which the Makefile selects tests by their marks.

    fast          `make test`: tests without a mark, and those marked `smoke`
    integration   `make test-integration`: the other tests marked `slow`
    stale         `make test-stale`: tests that compare a copy or description with the product

Tests marked `long` or `browser` have make targets of their own. Importing all test files would take
much of the fast suite's time, so a file is not collected if its text shows that none of its tests
can be selected.
"""

import re
from functools import cache
from pathlib import Path

import pytest

TESTS = Path(__file__).resolve().parents[1]
STALE = ("mutants", "project", "raftmq/test_exports.py")
"""The fast tests in these paths fail when the code has changed and its description has not."""
STALE_WITH_SLOW = ("project/test_links.py",)

assert all((TESTS / path).exists() for path in (*STALE, *STALE_WITH_SLOW))

_MARK = re.compile(r"\bmark\.(\w+)")
_MODULE_MARKS = re.compile(r"^pytestmark = (\[[^\]]*|.*)", re.MULTILINE)


def is_selected(suite: str, file: Path, marks: set[str]) -> bool:
    """Return whether a test with these marks belongs to the suite."""
    if marks & {"long", "browser"}:
        return False
    if suite == "stale":
        paths = STALE_WITH_SLOW if "slow" in marks else STALE
        return any(file.is_relative_to(TESTS / path) for path in paths)
    return suite == ("integration" if "slow" in marks and "smoke" not in marks else "fast")


@cache
def marks_in(file: Path) -> tuple[set[str], set[str]]:
    """Return the marks that all tests of a file have, and those that its text mentions."""
    text = file.read_text("utf-8")
    return set(_MARK.findall(" ".join(_MODULE_MARKS.findall(text)))), set(_MARK.findall(text))


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--suite", choices=("fast", "integration", "stale"), default="fast")


def pytest_ignore_collect(collection_path: Path, config: pytest.Config) -> bool | None:
    if collection_path == TESTS / "browser":  # its conftest.py needs Playwright
        return True
    if not collection_path.match("test_*.py"):
        return None
    common, mentioned = marks_in(collection_path)
    if config.option.markexpr == "timing" and "timing" not in mentioned:
        return True
    possible = (common, *(common | {mark} for mark in mentioned))
    if not any(is_selected(config.option.suite, collection_path, each) for each in possible):
        return True
    return None


@pytest.hookimpl(tryfirst=True)
def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    selected, others = [], []
    for item in items:
        marks = {mark.name for mark in item.iter_markers()}
        common, mentioned = marks_in(item.path)
        # If the text were misleading, the other suite might not collect this test either.
        misread = (common - marks) | (marks & {"slow", "smoke", "timing"} - mentioned)
        assert "long" in marks or not misread, f"{item.nodeid}: write {misread} as pytest.mark.NAME"
        (selected if is_selected(config.option.suite, item.path, marks) else others).append(item)
    config.hook.pytest_deselected(items=others)
    items[:] = selected
