"""`raftmq manual` finds the pages of the previous release, and the sections it refers to."""

import re
import shutil
import subprocess
import sys
from functools import cache
from pathlib import Path

import pytest
from click.testing import CliRunner

from broker.cli.commands.manual import files, manual
from tests.support.cluster import ROOT
from tests.upgrade.earlier import LATEST

pytestmark = pytest.mark.slow


@pytest.fixture(autouse=True)
def list_files_once(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(sys.modules[files.__module__], "files", cache(files))


def read_release(*folders: str, containing: str = "") -> dict[str, str]:
    """Return the matching lines of each text file of the previous release, by its path."""
    git = ["git", "-C", str(ROOT)]
    if not shutil.which("git") or subprocess.call([*git, "cat-file", "-e", LATEST]):
        pytest.skip(f"commit {LATEST} not found (shallow clone?)")
    grep = [*git, "grep", "-zIE", "--no-line-number", containing, LATEST, "--", *folders]
    output = subprocess.check_output(grep, encoding="utf-8")
    texts: dict[str, str] = {}
    for path, line in re.findall(rf"^{LATEST}:(.*?)\0(.*\n)", output, re.MULTILINE):
        texts[path] = texts.get(path, "") + line
    return texts


def missing(topics: set[str]) -> list[str]:
    assert topics
    return sorted(topic for topic in topics if CliRunner().invoke(manual, [topic]).exit_code)


def test_manual_finds_locations_named_in_released_code() -> None:
    """These include the links in warnings, error messages, help texts and alerting rules."""
    sources = read_release(
        "broker", "kombu_transport", "raftmq", "deploy", containing=r"\.md|raftmq manual"
    )
    sources.pop("broker/cli/moved_pages.py", None)  # in 0.5.0, it lists earlier pages
    location = r"[a-z_/-]+\.md\b(?:#[\w-]+)?|(?<=raftmq manual )[a-z][\w/.#-]*\w"
    assert missing(set(re.findall(location, "".join(sources.values())))) == []


def test_manual_finds_released_pages_by_full_and_short_name() -> None:
    paths = {path for path in read_release("docs", "deploy") if not path.endswith(".svg")}
    assert missing(paths | {Path(path).stem for path in paths}) == []
