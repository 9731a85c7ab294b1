"""Tests for parsing arguments, escaping message bodies and naming client programs."""

import sys

import click
import pytest

from broker.cli.named_values import arguments_from
from broker.cli.terminal import echo_body
from broker.client.session.login import program_name


def test_argument_types_are_inferred() -> None:
    words = ("x-message-ttl=1h", "x-max-length=5", "x-queue-type=quorum", "x-single=true", "a=b=c")
    assert arguments_from(words) == {
        "x-message-ttl": 3_600_000,
        "x-max-length": 5,
        "x-queue-type": "quorum",
        "x-single": True,
        "a": "b=c",
    }
    assert arguments_from(()) is None
    for wrong in ("x-max-length", "=5", "x-max-length=many"):
        with pytest.raises(click.BadParameter):
            arguments_from((wrong,))


def test_control_characters_in_message_are_escaped(capsys, monkeypatch) -> None:
    def for_terminal(body: bytes) -> str:
        echo_body(body)
        return capsys.readouterr().out.removesuffix("\n")

    monkeypatch.setattr(sys.stdout, "isatty", lambda: True)
    title, grown = "\x1b]0;owned\x07", '{"a": "Größe"}\r\n\tb'
    assert for_terminal(title.encode()) == r"\x1b]0;owned\x07"
    assert for_terminal(grown.encode()) == '{"a": "Größe"}\n\tb'
    assert for_terminal(b"50 %\r\xff\x9b") == r"50 %\r\xff\x9b"


@pytest.mark.parametrize(
    ("words", "name"),
    [
        (["/usr/bin/celery", "-A", "shop", "worker", "-n", "beat"], "celery worker"),
        (["/lib/celery/__main__.py", "-A", "shop", "beat"], "celery beat"),
        (["manage.py", "runserver"], "manage.py"),
        (["/usr/bin/gunicorn", "worker"], "gunicorn"),
        (["-c"], "python"),
        ([""], "python"),
        ([], "python"),
        (["\udcfc" * 99], "?" * 60),
    ],
)
def test_program_name_is_derived_from_command_line(words: list[str], name: str) -> None:
    assert program_name(words) == name
