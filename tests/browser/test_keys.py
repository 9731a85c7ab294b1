"""Tests for the fairness keys tab of a queue's page."""

import pytest

from broker.client import Client
from tests.browser.conftest import Open
from tests.end_to_end.queues.tenants import fill
from tests.support.cluster import Cluster

pytestmark = pytest.mark.browser

MARKUP = "<img src=x onerror=alert(1)>"


def test_queue_page_lists_fairness_keys(open_page: Open, cluster: Cluster) -> None:
    with Client(cluster.url) as client:
        fill(
            client,
            "mail",
            {MARKUP: 50, None: 40, **{f"c{n}": n if n < 30 else 1 for n in range(1, 60)}},
        )
        client.hold_key("mail", "c29", 600)
    page = open_page("#/queues/%2F/mail")
    page.get_by_role("tab", name="Fairness keys").click()
    rows = page.get_by_role("table", name="Fairness keys").get_by_role("row")
    page.get_by_text("Showing the top 50 keys").wait_for()
    first, second, third = (rows.nth(n).inner_text() for n in (1, 2, 3))
    assert MARKUP in first and "no key" in second and "on hold until" in third
    page.get_by_label("Key", exact=True).fill("c2")
    rows.nth(2).wait_for(state="detached")
    assert rows.nth(1).inner_text().split()[:2] == ["c2", "2"]
