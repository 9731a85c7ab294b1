"""The manual that comes with the package."""

from __future__ import annotations

import sys
from pathlib import Path

import pytest
from click.testing import CliRunner

from broker.cli.commands.manual import files, manual
from broker.findings import ALARMS


def shown(*words: str) -> str:
    done = CliRunner().invoke(manual, words)
    assert done.exit_code == 0, done.output
    return done.output


def test_every_page_is_listed_and_shown() -> None:
    listed = shown()
    assert "docs/runbook.md" in listed
    assert "deploy/raftmq.service" in listed
    assert shown("runbook") == shown("runbook.md") == shown("docs/runbook.md")
    assert shown("raftmq.service").startswith("# One node under systemd")


@pytest.mark.parametrize("folder", [".env", "secrets", "wheels"])
def test_the_package_may_lie_anywhere_but_private_files_are_left_out(
    folder: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    root = tmp_path / folder
    for name in ("CHANGELOG.md", "docs/http.md", f"deploy/{folder}/key.pem"):
        (root / name).parent.mkdir(parents=True, exist_ok=True)
        (root / name).write_text("# Text\n")
    monkeypatch.setattr(sys.modules[files.__module__], "_PACKAGE", root / "broker")
    assert list(files()) == ["CHANGELOG.md", "docs/http.md"]


def test_a_part_ends_at_the_next_heading_of_its_level() -> None:
    part = shown("docs/operate.md#add-a-node")
    assert part.startswith("## Add a node\n")
    assert part.count("\n## ") == 0


def test_it_has_what_alarms_and_findings_name() -> None:
    assert all(shown(f"docs/{alarm.help}") for alarm in ALARMS)


def test_what_is_missing_is_named() -> None:
    for words, text in ((("nothing",), "no page 'nothing'"), (("http#x",), "no heading #x")):
        done = CliRunner().invoke(manual, words)
        assert done.exit_code == 1
        assert text in done.output
