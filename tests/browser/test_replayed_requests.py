"""Checks that the size benchmark replays the requests that the dashboard really sends."""

import re

import pytest

from benchmarks.size import contents
from benchmarks.size.dashboards import PAGES
from tests.support.cluster import eventually

ONCE = ("/me", "/overview")
"""Requests that every page sends when it is opened."""


@pytest.fixture(scope="module")
def filled(cluster):
    size = contents.Size(waiting=3, history=3, failures=3, results=0, names=1, keys=0, queues=0)
    contents.add_other_data(cluster.nodes[0].address, contents.EMPTY, size)
    contents.send_all(cluster.nodes[0].address, contents.waiting_tasks(contents.EMPTY, size))
    return cluster.nodes[0]


@pytest.mark.parametrize("place", PAGES)
def test_page_sends_the_replayed_requests(filled, open_page, place):
    page = open_page(f"#/{place}", node=filled)

    def sent() -> set[str]:
        entries = page.evaluate("performance.getEntriesByType('resource').map((e) => e.toJSON())")
        urls = (each["name"] for each in entries if each["initiatorType"] == "fetch")
        paths = (url.removeprefix(filled.http_url) for url in urls)
        return {re.sub(r"since=\d{13}", "since={since_ms}", path) for path in paths}

    eventually(lambda: sent() >= PAGES[place].keys(), 30, "the replayed requests")
    of_others = {path for path in sent() if f"/{contents.TENANTS}/" in path}
    assert sent() - set(ONCE) - of_others <= PAGES[place].keys()
