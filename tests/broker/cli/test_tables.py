"""Tests for formatting tables for a terminal."""

import os
import sys

import pytest

from broker.actions.messages_as_text import MESSAGES
from broker.tables import fields, fit_output, table
from broker.wire.queues import Holder, MessageView


def test_columns_are_aligned_and_numbers_are_right_aligned() -> None:
    rows = [("celery", 12, True, None), ("x", 7000, False, "n1")]
    assert table(("NAME", "READY", "UP", "LEADER"), rows).splitlines() == [
        "NAME    READY  UP   LEADER",
        "celery     12  yes  -",
        "x        7000  no   n1",
    ]


def test_empty_table_prints_only_header() -> None:
    assert table(("A", "B"), []) == "A  B"


def test_control_characters_in_cells_are_replaced() -> None:
    assert "\x1b" not in table(("NAME",), [("\x1b[2Jgone",)])
    assert fields([("queue", "a\nready  0\x1b[2J")]) == ["queue  a ready  0?[2J"]


def test_fields_are_aligned_and_none_values_are_omitted() -> None:
    assert fields([("queue", "q"), ("task", None), ("deliveries", 2)]) == [
        "queue       q",
        "deliveries  2",
    ]


HEADS = ("VHOST", "NOTE", "READY", "DEAD", "SHARD", "POLICY")
ROWS = [("/", "a" * 50, 12, 0, 3, "short"), ("/", "celery", 7000, 0, 1, "short")]


def test_narrow_table_truncates_cells_before_dropping_columns() -> None:
    widths = {}
    for width in (200, 80, 75, 55, 35):
        lines = table(HEADS, ROWS, width).splitlines()
        widths[width] = (lines[0].split(), lines[1].count("a"), lines[3:])
        assert max(map(len, lines)) <= width
    assert widths == {
        200: ([*HEADS], 50, []),
        80: ([*HEADS], 44, []),
        75: ([*HEADS], 39, []),
        55: (["VHOST", "NOTE", "READY"], 40, ["(hidden to fit: DEAD, SHARD, POLICY)"]),
        35: (["VHOST", "NOTE"], 27, ["(hidden to fit: READY, DEAD, SHARD,", "POLICY)"]),
    }


def test_identifiers_are_not_truncated_and_kept_columns_continue_on_next_line() -> None:
    row = ("q" * 40, "i" * 45, "e" * 300, 1)
    assert table(("QUEUE", "TASK ID", "ERROR", "RETRIES"), [row], 80, kept=3).splitlines() == [
        "QUEUE",
        f"    {'TASK ID':45}  ERROR",
        "q" * 40,
        f"    {'i' * 45}  {'e' * 28}…",
        "(hidden to fit: RETRIES)",
    ]


def test_failure_cause_is_wrapped_within_its_column() -> None:
    row = (7, "ConnectionError: HTTP 502 Bad Gateway from the OCR service", "id")
    assert table(("RUNS", "CAUSE", "EXAMPLE"), [row], 42, kept=3).splitlines() == [
        "RUNS  CAUSE                      EXAMPLE",
        "   7  ConnectionError: HTTP 502  id",
        "      Bad Gateway from the OCR",
        "      service",
    ]


def test_short_names_are_unambiguous_across_tables(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("broker.tables.terminal_width", lambda: 20)
    wide = ["a_long_package.mail.send", "a_long_package.mail.read", "x.sms.read", "sms.read"]

    def render() -> str:
        return "\n".join(table(("TASK",), [(x,) for x in some]) for some in (wide, ["a.b.send"]))

    shown = ["TASK", "mail.send", "mail.read", "x.sms.read", "sms.read", "TASK", "a.b.send"]
    assert fit_output(render).splitlines() == shown


def test_all_zero_column_is_dropped_first() -> None:
    lines = table(HEADS, ROWS, 65).splitlines()
    assert lines[0].split() == ["VHOST", "NOTE", "READY", "SHARD", "POLICY"]
    assert lines[-1] == "(hidden to fit: DEAD)"


def test_required_column_is_kept_even_if_all_values_are_zero() -> None:
    rows = [("/", "celery", 0, 0, 3, "short")]
    assert table(HEADS, rows, 25).splitlines()[0].split() == ["VHOST", "NOTE", "SHARD"]
    assert table(HEADS, rows, 25, kept=3).splitlines()[0].split() == ["VHOST", "NOTE", "READY"]


def test_table_is_narrowed_only_on_terminal(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("COLUMNS", "65")  # some tools export this to every child process
    assert table(HEADS, ROWS) == table(HEADS, ROWS, 500), "a script would miss columns"
    terminal, other = os.openpty()
    with open(other, "w") as stream, monkeypatch.context() as patch:
        patch.setattr(sys, "stdout", stream)
        assert table(HEADS, ROWS) == table(HEADS, ROWS, 65)
    os.close(terminal)


def test_message_holder_is_shown_on_narrow_terminal() -> None:
    holder = Holder(session=5, consumer=1, host="worker-17.example", pid="1234567")
    message = MessageView(
        queue="celery",
        id=1 << 40,
        state="checked_out",
        priority=0,
        deliveries=1,
        published_ms=0,
        age_ms=9_000,
        exchange="",
        routing_key="celery",
        bytes=409,
        holder=holder,
        task="shop.tasks.pay",
        task_id="d796bca5-add6-464c-8581-6399be2e329d",
    )
    rows = [[cell(message) for cell in MESSAGES.values()]]
    assert "delivered to 1234567@worker-17.example" in table(tuple(MESSAGES), rows, 90)
