"""Tests for `raftmq queue`: hidden queues, misplaced arguments and narrow terminals."""

import sys

import pytest

from broker.cli import main
from broker.cli.commands.queues import KEPT, QUEUES, _hidden_text
from broker.tables import format_item_table
from tests.broker.cli.samples import queue


def test_queue_list_summarizes_hidden_queues() -> None:
    shop = [queue(name, ready=0, vhost="shop") for name in ("a", "b")]
    own = [queue("celery", ready=0), queue("events", ready=0, exclusive=True)]
    assert _hidden_text(own[:1], "/") == ""
    assert _hidden_text(own + shop, "/") == (
        "virtual host '/'; not listed without --all: 1 exclusive and 2 in other virtual hosts "
        "('shop')"
    )
    assert "4 in other virtual hosts ('/', 'shop')" in _hidden_text(own + shop, "nope")


def test_move_with_positional_target_suggests_passing_it_as_option(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setattr(sys, "argv", ["raftmq", "queue", "move", "extra", "other one"])
    with pytest.raises(SystemExit) as ended:
        main()
    assert ended.value.code == 2
    assert "add --to 'other one'" in capsys.readouterr().err


def test_narrow_queue_table_keeps_consumers_and_paused_columns(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr("broker.tables.terminal_width", lambda: 70)
    seen = [queue("shop.payments.of.last.week", ready=6, consumers=0)]
    head, row, *_ = format_item_table(seen, QUEUES, kept=KEPT).splitlines()
    assert head.split()[:5] == ["VHOST", "NAME", "READY", "CONSUMERS", "PAUSED"]
    assert row.split()[2:5] == ["6", "0", "no"]
