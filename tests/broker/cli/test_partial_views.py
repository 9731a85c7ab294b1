"""Tests that `status` and `top` do not hide what a node has left out of its responses."""

import click
import msgspec
import pytest
from msgspec.structs import replace

from broker.cli.commands import status, top
from broker.http.overview import OverviewView, Sums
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


def test_top_reports_an_absent_node_that_version_0_4_hides_from_a_limited_user(monkeypatch):
    empty = {"findings": [], "sums": Sums(), "oldest": [], "hour": None}
    overview = OverviewView(
        cluster="test", node="n1", version="0.4.0", missing_nodes=["n3"], **empty
    )

    def respond(url, path):
        if path == "/status":
            raise click.ClickException("this requires the monitor role in all virtual hosts")
        return msgspec.json.encode(overview if path == "/overview" else [])

    monkeypatch.setattr(top, "request_any_node", respond)
    text = top.describe(top.fetch_view("", "busy"), "busy", 24)
    assert "warning: The cluster is degraded: 1 of its nodes is not responding." in text
