"""Tests for number parsing in `raftmq cluster limits --set`."""

import click
import pytest

from broker.cli.commands.cluster import _change


def test_limit_accepts_thousands_separators() -> None:
    assert _change("queues_max=20,000") == _change("queues_max=20000") == ("queues_max", 20_000)


@pytest.mark.parametrize("text", ["queues_max", "=5", "queues_max=", "queues_max=20,00", "a=1.5"])
def test_malformed_limit_is_rejected(text: str) -> None:
    with pytest.raises(click.BadParameter, match="use name=number"):
        _change(text)
