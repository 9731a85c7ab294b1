"""`raftmq cluster limits --set` takes numbers as people write them."""

from __future__ import annotations

import click
import pytest

from broker.cli.commands.cluster import _change


def test_a_large_number_may_have_commas() -> None:
    assert _change("queues_max=20,000") == _change("queues_max=20000") == ("queues_max", 20_000)


@pytest.mark.parametrize("text", ["queues_max", "=5", "queues_max=", "queues_max=20,00", "a=1.5"])
def test_what_is_no_number_is_refused(text: str) -> None:
    with pytest.raises(click.BadParameter, match="write name=number"):
        _change(text)
