"""Tests for `raftmq manual`."""

import sys
from pathlib import Path

import pytest
from click.testing import CliRunner

from broker.cli.commands.manual import files, manual
from broker.health import ALERTS


def shown(*words: str) -> str:
    done = CliRunner().invoke(manual, words)
    assert done.exit_code == 0, done.output
    return done.output


def test_manual_lists_and_shows_pages() -> None:
    listed = shown()
    assert "docs/operations/runbook.md" in listed
    assert "deploy/raftmq.service" in listed
    assert shown("runbook") == shown("runbook.md") == shown("docs/operations/runbook.md")
    assert shown("raftmq.service").startswith("# Runs one node under systemd")


@pytest.mark.parametrize("folder", [".env", "secrets", "wheels"])
def test_manual_hides_private_files_at_any_install_path(
    folder: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    root = tmp_path / folder
    for name in ("CHANGELOG.md", "docs/http.md", f"deploy/{folder}/key.pem"):
        (root / name).parent.mkdir(parents=True, exist_ok=True)
        (root / name).write_text("# Text\n")
    monkeypatch.setattr(sys.modules[files.__module__], "_PACKAGE", root / "broker")
    assert list(files()) == ["CHANGELOG.md", "docs/http.md"]


def test_section_ends_at_next_heading_of_same_level() -> None:
    part = shown("cluster#add-a-node")
    assert part.startswith("## Add a node\n")
    assert part.count("\n## ") == 0


def test_page_is_found_by_end_of_its_name() -> None:
    assert shown("runbook.md#a-disk-is-full").startswith("## A disk is full\n")
    assert shown("reference/http").startswith("# HTTP API\n")


def test_every_health_check_links_to_existing_section() -> None:
    assert all(shown(f"docs/{alert.help}") for alert in ALERTS)


def test_missing_page_or_heading_is_reported() -> None:
    for words, text in ((("nothing",), "no page 'nothing'"), (("http#x",), "no heading #x")):
        done = CliRunner().invoke(manual, words)
        assert done.exit_code == 1
        assert text in done.output
