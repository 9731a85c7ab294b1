"""The pytest option `--suite`, with which the Makefile selects tests by their marks.

    fast          `make test`: tests without a mark, and those marked `smoke`
    integration   `make test-integration`: the other tests marked `slow`
    lowest        `make test-lowest`: tests of the code that uses the dependencies directly
    newest        `make test-newest`: tests of the code that depends on the version of Python
    stale         `make test-stale`: tests that compare a copy or description with the product

Tests marked `long` or `browser` have make targets of their own. Importing all test files would take
much of the fast suite's time, so a file is not collected if its text shows that none of its tests
can be selected.
"""

from __future__ import annotations

import re
from functools import cache
from itertools import chain
from pathlib import Path

import pytest

TESTS = Path(__file__).resolve().parents[1]
LOWEST = (
    *("kombu_transport", "broker/cli", "broker/http/test_app.py", "raftmq"),
    *("broker/server/test_router_socket.py", "broker/backup", "broker/definitions"),
    *("broker/installation", "broker/system", "broker/testing/test_changing_brokers.py"),
)
"""The fast tests in these paths also run with the lowest supported versions."""
LOWEST_WITH_SLOW = (
    "broker/backup/test_backup.py",
    "broker/cli/test_addresses.py",
    "broker/cli/test_child_program.py",
    "broker/cli/test_inaccessible_directory.py",
    "broker/server/test_router_socket.py",
    "broker/system/test_option_checks.py",
    "kombu_transport/beat/test_daylight_saving.py",
    "kombu_transport/beat/test_due.py",
    "kombu_transport/beat/test_presence.py",
    "kombu_transport/beat/test_schedule_commands.py",
    "kombu_transport/beat/test_stored_edits.py",
    "kombu_transport/beat/test_stored_entries.py",
    "kombu_transport/django_support/test_django_celery_beat_import.py",
    "kombu_transport/modern",
    "kombu_transport/publishing/test_groups.py",
    "kombu_transport/results/test_at_exit.py",
    "kombu_transport/results/test_backend.py",
    "kombu_transport/results/test_consumer.py",
    "kombu_transport/results/test_outage.py",
    "kombu_transport/results/test_unconfirmed.py",
    "kombu_transport/test_celery.py",
    "kombu_transport/test_channel.py",
    "kombu_transport/test_check.py",
    "kombu_transport/test_connection.py",
    "kombu_transport/test_message.py",
    "kombu_transport/test_register.py",
    "kombu_transport/test_semantics.py",
    "kombu_transport/test_url.py",
)
"""So do the slow tests in these."""
NEWEST = (
    *("kombu_transport/modern", "kombu_transport/app", "kombu_transport/publishing"),
    *("kombu_transport/worker", "broker/client/cache", "broker/system/test_signatures.py"),
    "kombu_transport/async_tasks",
)
"""The fast tests in these paths also run with the newest Python."""
NEWEST_WITH_SLOW = (
    "kombu_transport/modern",
    "kombu_transport/test_register.py",
    "kombu_transport/worker/outcome/test_unstarted_bodies.py",
)
STALE = ("mutants", "project", "raftmq/test_exports.py", "upgrade/test_surface.py")
"""The fast tests in these paths fail when the code has changed and its description has not."""
STALE_WITH_SLOW = (
    "project/test_links.py",
    "project/test_timing_marks.py",
    "upgrade/test_surface.py",
)
_BY_PATH = {
    "lowest": (LOWEST, LOWEST_WITH_SLOW),
    "newest": (NEWEST, NEWEST_WITH_SLOW),
    "stale": (STALE, STALE_WITH_SLOW),
}

assert all((TESTS / path).exists() for both in _BY_PATH.values() for path in chain(*both))

_MARK = re.compile(r"\bmark\.(\w+)")
_MODULE_MARKS = re.compile(r"^pytestmark = (\[[^\]]*|.*)", re.MULTILINE)


def is_selected(suite: str, file: Path, marks: set[str]) -> bool:
    """Return whether a test with these marks belongs to the suite."""
    if marks & {"long", "browser"}:
        return False
    if suite in _BY_PATH:
        return _is_under(file, _BY_PATH[suite]["slow" in marks])
    return suite == ("integration" if "slow" in marks and "smoke" not in marks else "fast")


def _is_under(file: Path, paths: tuple[str, ...]) -> bool:
    return any(file.is_relative_to(TESTS / path) for path in paths)


@cache
def marks_in(file: Path) -> tuple[set[str], set[str]]:
    """Return the marks that all tests of a file have, and those that its text mentions."""
    text = file.read_text("utf-8")
    return set(_MARK.findall(" ".join(_MODULE_MARKS.findall(text)))), set(_MARK.findall(text))


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--suite", choices=("fast", "integration", *_BY_PATH), default="fast")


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
