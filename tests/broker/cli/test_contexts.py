"""Tests for contexts (named cluster URLs): the file format and URL precedence."""

import json
import os
import stat
from pathlib import Path

import click
import pytest
from click.testing import CliRunner

from broker.cli import cli
from broker.cli.connection import url_option
from broker.cli.contexts import context_names, file_path, read
from broker.cli.node_requests import url_option as http_side
from broker.errors import ConfigError

URL = "raftmqs://ops:p:w@192.0.2.1,192.0.2.2//?ca=/etc/ca.crt"


@pytest.fixture(autouse=True)
def file(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """Return the path of a temporary contexts file."""
    for name in ("RAFTMQ_URL", "RAFTMQ_HTTP_URL", "RAFTMQ_CONTEXT"):
        monkeypatch.delenv(name, raising=False)
    monkeypatch.setenv("XDG_CONFIG_HOME", str(tmp_path))
    (tmp_path / "raftmq").mkdir()
    return file_path()


def ask(*words: str, code: int = 0, command: click.Command = cli, stdin: str = "") -> str:
    result = CliRunner().invoke(command, words, input=stdin)
    assert result.exit_code == code, result.output
    return result.output


def test_context_file_is_private_and_password_is_masked(file: Path) -> None:
    ask("context", "add", "prod", "-", stdin=f"{URL}\n")
    ask("context", "use", "prod")
    assert stat.S_IMODE(file.stat().st_mode) == 0o600
    assert read().urls == {"prod": URL}
    shown = ask("context", "list") + ask("context", "show") + ask("context", "list", "--json")
    assert "p:w" not in shown and "ops:***@192.0.2.1" in shown
    assert "remove it first" in ask("context", "add", "prod", "raftmq://192.0.2.9", code=1)
    assert context_names(click.Context(cli), click.Argument(["name"]), "p") == ["prod"]
    ask("context", "remove", "prod")
    assert json.loads(ask("context", "list", "-o", "json")) == []
    assert read().current == ""


@pytest.mark.parametrize("url", ["redis://a:1", "raftmq://a:none", "http://u:secret@a:1", " "])
def test_context_with_invalid_url_is_not_saved(url: str, file: Path) -> None:
    result = CliRunner().invoke(cli, ["context", "add", "prod", url])
    assert isinstance(result.exception, ConfigError)
    assert "secret" not in str(result.exception) and not file.exists()


@pytest.mark.parametrize("option", [url_option, http_side])
def test_url_precedence_is_options_then_environment_then_file(
    option: object, file: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    @click.command()
    @option
    def where(url: str) -> None:
        click.echo(url)

    def used(*words: str) -> str:
        return ask(*words, command=where).strip()

    assert "127.0.0.1" in used()
    file.write_text('{"current": "a", "contexts": {"a": "raftmq://a", "b": "http://b:1"}}')
    assert used() == "raftmq://a"
    monkeypatch.setenv("RAFTMQ_URL", "raftmq://variable")
    assert used() == "raftmq://variable"
    monkeypatch.setenv("RAFTMQ_CONTEXT", "b")
    assert used() == "http://b:1"
    assert used("--context", "a") == "raftmq://a"
    assert used("--url", "raftmq://typed") == "raftmq://typed"
    assert "not both" in ask("--url", "raftmq://typed", "--context", "a", code=2, command=where)


WHOLE = (
    '{\n  "current": "a",\n  "contexts": {\n    "a": "raftmq://a",\n    "b": "raftmq://b"\n  }\n}\n'
)


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig"])
@pytest.mark.parametrize("end", ["\n", "\r\n"])
def test_context_file_accepts_common_encodings_and_line_endings(
    encoding: str, end: str, file: Path
) -> None:
    file.write_bytes(WHOLE.replace("\n", end).encode(encoding))
    assert read().urls == {"a": "raftmq://a", "b": "raftmq://b"}


@pytest.mark.parametrize(
    ("before", "after", "line", "word"),
    [
        ('raftmq://a",', 'raftmq://a"', 4, "missing comma"),
        ('"a",', '"a"', 2, "missing comma"),
        ('raftmq://b"', 'raftmq://b",', 5, "remove the trailing comma"),
        ('"raftmq://a"', "raftmq://a", 4, "invalid JSON"),
        ('"raftmq://a"', "5", 4, "a must have a URL"),
        ('"b"', '"a"', 5, "appears twice"),
        ('"contexts"', '"context"', 3, "is unknown"),
        ('"current": "a"', '"current": 1', 2, "must be the name"),
        ("}\n}", "}", 6, "is a } missing?"),
    ],
)
@pytest.mark.parametrize("end", ["\n", "\r\n"])
def test_context_file_error_includes_line_number(
    before: str, after: str, line: int, word: str, end: str, file: Path
) -> None:
    assert before in WHOLE
    file.write_bytes(WHOLE.replace(before, after, 1).replace("\n", end).encode())
    with pytest.raises(ConfigError) as wrong:
        read()
    assert f"{file} line {line}: " in str(wrong.value) and word in str(wrong.value)


def test_unreadable_context_file_is_ignored(file: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    file.write_text('{"current": "a", "contexts": {"a": "raftmq://a"}}')
    monkeypatch.setattr(os, "access", lambda *_: False)  # chmod would have no effect on root

    @click.command()
    @url_option
    def where(url: str) -> None:
        click.echo(url)

    assert "127.0.0.1" in ask(command=where)
