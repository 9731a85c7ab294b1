"""Tests of the tables that `celery raftmq` prints."""

import os
import sys

import pytest

from kombu_transport.plugin import format_time, table


def test_format_time_keeps_its_released_output() -> None:
    assert (format_time(86_401_000), format_time(None)) == ("1970-01-02 00:00:01Z", "-")


def test_table_fits_terminal_width(monkeypatch: pytest.MonkeyPatch) -> None:
    heads = ("task", "task id", "priority", "arguments")
    rows = [("shop.tasks.send", "0" * 36, 4, "x" * 60), ("", "1" * 36, 0, "()")]
    wide = table(heads, rows).splitlines()
    assert wide[0].split() == ["TASK", "TASK", "ID", "PRIORITY", "ARGUMENTS"]
    assert (wide[1].count("x"), wide[2].split()) == (60, ["-", "1" * 36, "0", "()"])
    monkeypatch.setenv("COLUMNS", "80")
    terminal, other = os.openpty()
    with open(other, "w") as stream, monkeypatch.context() as patch:
        patch.setattr(sys, "stdout", stream)
        assert max(map(len, table(heads, rows).splitlines())) <= 80
    os.close(terminal)
