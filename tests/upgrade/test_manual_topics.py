"""`raftmq manual` finds the pages and sections that earlier releases contain or refer to.

If a test fails, add the old location to `broker/cli/moved_pages.py`.
"""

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
from tests.upgrade.earlier import PACKAGES, RELEASES, THIRD, V0_2

pytestmark = pytest.mark.slow


@pytest.fixture(autouse=True)
def list_files_once(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(sys.modules[files.__module__], "files", cache(files))


def read_release(commit: str, *folders: str, containing: str = "") -> dict[str, str]:
    """Return the matching lines of each text file of a release, by its path."""
    git = ["git", "-C", str(ROOT)]
    if not shutil.which("git") or subprocess.call([*git, "cat-file", "-e", commit]):
        pytest.skip(f"commit {commit} not found (shallow clone?)")
    grep = [*git, "grep", "-zIE", "--no-line-number", containing, commit, "--", *folders]
    output = subprocess.check_output(grep, encoding="utf-8")
    texts: dict[str, str] = {}
    for path, line in re.findall(rf"^{commit}:(.*?)\0(.*\n)", output, re.MULTILINE):
        texts[path] = texts.get(path, "") + line
    return texts


def missing(topics: set[str]) -> list[str]:
    assert topics
    return sorted(topic for topic in topics if CliRunner().invoke(manual, [topic]).exit_code)


@pytest.mark.parametrize("commit", RELEASES)
def test_manual_finds_locations_named_in_released_code(commit: str) -> None:
    """These include the links in warnings, error messages, help texts and alerting rules."""
    sources = read_release(commit, *PACKAGES, "raftmq", "deploy", containing=r"\.md|raftmq manual")
    location = r"[a-z_/-]+\.md\b(?:#[\w-]+)?|(?<=raftmq manual )[a-z][\w/.#-]*\w"
    assert missing(set(re.findall(location, "".join(sources.values())))) == []


@pytest.mark.parametrize("commit", RELEASES[RELEASES.index(THIRD) :])
def test_manual_finds_released_pages_by_full_and_short_name(commit: str) -> None:
    """The first two releases have no `raftmq manual`."""
    paths = {path for path in read_release(commit, "docs", "deploy") if not path.endswith(".svg")}
    assert missing(paths | {Path(path).stem for path in paths}) == []


@pytest.mark.parametrize("commit", RELEASES[RELEASES.index(V0_2) :])
def test_manual_finds_released_sections(commit: str) -> None:
    """For a section of an older manual, the error names the page that replaced its own."""
    topics = {
        path + "#" + re.sub(r"[^\w\- ]", "", heading.lower()).replace(" ", "-")
        for path, text in read_release(commit, "docs/*.md", containing="^(#|```)").items()
        for heading in re.findall(r"(?m)^#+ (.+)", re.sub(r"(?s)```.*?```", "", text))
    }
    assert missing(topics) == []
