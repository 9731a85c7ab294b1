"""Every listed promise is still in its page, and names tests that exist."""

import ast
from functools import cache
from pathlib import Path

import pytest

from tests.project.reference.promises import PROMISES

ROOT = Path(__file__).resolve().parents[3]


@cache
def find_tests(path: str) -> dict[str, list[str]]:
    """Return the decorators of a file's test functions by pytest ID, without importing the file."""
    file = ROOT / path
    if not (file.is_file() and file.match("test_*.py")):
        return {}
    return {
        f"{path}::{node.name}": [ast.unparse(each) for each in node.decorator_list]
        for node in ast.parse(file.read_bytes()).body
        if isinstance(node, ast.FunctionDef) and node.name.startswith("test_")
    }


def test_fast_suite_checks_every_promise_of_readme() -> None:
    unchecked = [
        quotation
        for quotation, tests in PROMISES["README.md"].items()
        if not any("pytest.mark.smoke" in find_tests(id.partition("::")[0])[id] for id in tests)
    ]
    assert unchecked == [
        "after 15 s without the cluster, it raises an error",  # timed with real nodes
        "two commands start a cluster with TLS, logins and nightly backups",  # needs root
        "that are overdue or have failed",  # takes minutes
        "upgrade without downtime",  # needs the git history
        "uvx --from git+URL raftmq demo",  # downloads packages
    ]


@pytest.mark.parametrize("page", PROMISES)
def test_quoted_promises_are_in_their_page(page: str) -> None:
    text = (ROOT / page).read_text(encoding="utf-8")
    missing = [quotation for quotation in PROMISES[page] if quotation not in text]
    assert missing == [], "check that the tests assert the new wording, then update promises.py"


@pytest.mark.parametrize("page", PROMISES)
def test_promises_name_existing_tests(page: str) -> None:
    for quotation, tests in PROMISES[page].items():
        assert tests, f"{quotation!r} names no test"
        missing = [test for test in tests if test not in find_tests(test.partition("::")[0])]
        assert missing == [], f"update the tests of {quotation!r} in promises.py"
