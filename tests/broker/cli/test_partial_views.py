"""Tests that `status` does not hide what a node has left out of its responses."""

import pytest
from msgspec.structs import replace

from broker.cli.commands import status
from broker.wire.status import Signs
from tests.broker.health.samples import HEALTHY


@pytest.mark.parametrize(
    ("signs", "factor", "line"),
    [
        ({"n2": Signs()}, 2, "no problems found"),
        ({}, 2, "incomplete: node n2 could not be checked"),
        ({"n2": Signs()}, 1, "incomplete: the queues of other nodes could not be checked"),
    ],
)
def test_status_finds_no_problems_only_after_checking_every_node(signs, factor, line):
    text = status.describe(replace(HEALTHY, replication_factor=factor), signs)
    assert text.split("\n\n")[1].splitlines()[:-1] == [line]
