"""Tests the listing of the documented names, whose changes belong in the changelog."""

import re
import subprocess
import sys

from tests.support.cluster import ROOT, python_environment

LISTING = (ROOT / "tests" / "upgrade" / "documented-names.txt").read_text().splitlines()
IMPORT = re.compile(
    r"^[ \t>]*from ((?:raftmq|broker|kombu_transport)[\w.]*) import (\w+(?:, \w+)*)", re.MULTILINE
)
DOTTED_NAME = re.compile(r"""[`"]((?:raftmq|broker|kombu_transport)(?:\.(?!py\b)\w+)+)[`"]""")


def test_listing_is_up_to_date() -> None:
    command = [sys.executable, "-m", "docgen.names"]
    today = subprocess.check_output(command, env=python_environment(), text=True).splitlines()
    changes = {"gone": set(LISTING) - set(today), "new": set(today) - set(LISTING)}
    assert changes == {"gone": set(), "new": set()}, "update CHANGELOG.md, and run make docs"


def test_listing_covers_modules_named_in_manual() -> None:
    """The manual promises that every module it mentions is stable."""
    pages = [ROOT / "README.md", *(ROOT / "docs").rglob("*.md")]
    guides = [page for page in pages if not {"internals", "reference"} & set(page.parts)]
    named = {name for page in guides for name in DOTTED_NAME.findall(page.read_text())}
    known = {re.split(r"[ (]", line, maxsplit=2)[1] for line in LISTING}
    known |= {name.rpartition(".")[0] for name in known}
    assert "raftmq.django_middleware" in named
    assert named - known <= {"raftmq.audit", "raftmq.cluster"}  # a logger and a file


def test_listing_covers_imports_in_docs_and_examples() -> None:
    pages = [ROOT / "README.md", *(ROOT / "docs").rglob("*.md"), *(ROOT / "examples").rglob("*")]
    texts = [page.read_text() for page in pages if page.suffix in (".md", ".py")]
    names = {
        f"{module}.{name}"
        for text in texts
        for module, listed in IMPORT.findall(text)
        for name in listed.split(", ")
    }
    known = {re.split(r"[ (]", line, maxsplit=2)[1] for line in LISTING}
    assert "raftmq.Client" in names
    assert not names - known
    assert [name for name in names if not name.startswith("raftmq.")] == []
