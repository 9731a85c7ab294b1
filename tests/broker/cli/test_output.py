"""Tests for command output: tables, JSON and `--watch`."""

import io
import json
import re
import sys
from collections.abc import Callable, Iterator

import click
import pytest
from click.testing import CliRunner

from broker.cli import cli, output
from broker.cli.output import RepeatableCommand, json_option, print_pages, print_result, repeat

ITEMS = [{"name": "a", "bytes": 1}, {"name": "b", "bytes": 2}]
SHOWING = re.compile(r"list|show|status|stats|members|bindings|peek|browse|find|graph|doctor")


@click.command("items", cls=RepeatableCommand)
@click.argument("name", default="")
@json_option
def items(name: str, as_json: bool) -> None:
    """Print sample items the way a typical command does."""
    print_result(ITEMS, as_json, f"two items {name}".strip())


def run_command(*words: str, command: click.Command = items) -> str:
    result = CliRunner().invoke(command, words)
    assert result.exit_code == 0, result.output
    return result.output


def commands(group: click.Group, path: str = "") -> Iterator[tuple[str, click.Command]]:
    for name, command in group.commands.items():
        yield f"{path}{name}", command
        if isinstance(command, click.Group):
            yield from commands(command, f"{path}{name} ")


def test_every_read_command_supports_watch_and_json() -> None:
    found = {
        path: {name for option in command.params for name in option.opts}
        for path, command in commands(cli)
        if SHOWING.search(path.split()[-1]) and not isinstance(command, click.Group)
    }
    assert len(found) > 20
    assert not [path for path, names in found.items() if not {"-o", "--json", "--watch"} <= names]


def test_output_formats_are_table_json_and_jsonl() -> None:
    assert run_command() == run_command("-o", "table") == "two items\n"
    assert json.loads(run_command("-o", "json")) == json.loads(run_command("--json")) == ITEMS
    assert [json.loads(line) for line in run_command("-o", "jsonl").splitlines()] == ITEMS
    assert run_command("--json", "-o", "jsonl") == run_command("-o", "jsonl")


def test_long_list_is_printed_page_by_page() -> None:
    @click.command("pages")
    @json_option
    def pages(as_json: bool) -> None:
        print_pages([ITEMS[:1], [], ITEMS[1:]], as_json, lambda page: f"{len(page)} here", "none")

    assert json.loads(run_command("--json", command=pages)) == ITEMS
    assert [
        json.loads(line) for line in run_command("-o", "jsonl", command=pages).splitlines()
    ] == ITEMS
    assert run_command(command=pages) == "1 here\n1 here\n"


def interrupt_after(times: int, monkeypatch: pytest.MonkeyPatch) -> list[float]:
    """Simulate Ctrl-C during sleep number `times`; return a list of the sleep durations."""
    waits: list[float] = []

    def sleep(length_s: float) -> None:
        waits.append(length_s)
        if len(waits) == times:
            raise KeyboardInterrupt

    monkeypatch.setattr(output.time, "sleep", sleep)
    return waits


def test_watch_appends_each_update_when_piped(monkeypatch: pytest.MonkeyPatch) -> None:
    waits = interrupt_after(2, monkeypatch)
    lines = run_command("--watch").splitlines()
    assert [lines[1], lines[4]] == ["two items"] * 2
    assert lines[2] == "" and lines[0].endswith("every 2 s")
    assert 1.5 < waits[0] <= 2
    interrupt_after(2, monkeypatch)
    assert len(run_command("-o", "jsonl", "--watch", "5").splitlines()) == 4


def test_watch_consumes_next_argument_only_if_numeric(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    for words in (["--watch", "celery"], ["celery", "--watch"], ["--watch", "0.5", "celery"]):
        interrupt_after(1, monkeypatch)
        assert "two items celery" in run_command(*words)


def test_watch_exits_if_first_update_fails_but_survives_later_errors(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    def fail() -> None:
        raise click.ClickException("no node answers")

    with pytest.raises(click.ClickException):
        repeat(fail, 1.0, "json")
    interrupt_after(3, monkeypatch)
    turns: Iterator[Callable[[], None]] = iter([lambda: None, fail, lambda: print("back")])
    repeat(lambda: next(turns)(), 1.0, "json")
    printed = capsys.readouterr()
    assert (printed.out, printed.err) == ("back\n", "raftmq: no node answers\n")


def test_watch_redraws_in_place_on_terminal(monkeypatch: pytest.MonkeyPatch) -> None:
    class Terminal(io.StringIO):
        def isatty(self) -> bool:
            return True

    monkeypatch.setattr(sys, "stdout", terminal := Terminal())
    monkeypatch.setenv("COLUMNS", "40")
    monkeypatch.setenv("LINES", "5")
    interrupt_after(2, monkeypatch)
    texts = iter(["a\nb\nc\nd\ne\nf", "new"])
    repeat(lambda: click.echo(next(texts)), 1.0, "json")
    first, second = terminal.getvalue().split("\x1b[?7l")[1:]
    assert re.findall(r"^[^\x1b\r]+", first, re.MULTILINE) == ["a", "b", "c", "(3 more lines)"]
    assert second.startswith("\x1b[4Fnew\x1b[K")  # overwrites the previous four lines
