"""Tests for HTTP pagination: passing `next` as `after` returns the following page."""

from collections.abc import Iterator
from typing import Any
from urllib.parse import urlencode

import pytest

from tests.end_to_end.http_calls import done
from tests.support.cluster import Cluster, ClusterNode, eventually

pytestmark = pytest.mark.slow

ORDERS = "/queues/%2F/orders"


@pytest.fixture(scope="module")
def node(tmp_path_factory: pytest.TempPathFactory) -> Iterator[ClusterNode]:
    """A node with three ready messages, three scheduled messages and three locks."""
    with Cluster(tmp_path_factory.mktemp("node"), nodes=1) as cluster:
        cluster.wait_settled()
        (node,) = cluster.nodes
        done(node, "PUT", ORDERS, {})
        for number in range(3):
            done(node, "POST", f"{ORDERS}/publish", {"body": f"{number}"})
            done(node, "POST", f"{ORDERS}/publish", {"body": f"{number}", "delay": 900 + number})
            lock = f"/locks/%2F/a%2C{number}"  # with a comma in its name
            done(node, "POST", f"{lock}/acquire", {"ttl": 600, "domain": "d,e"})
        yield node


@pytest.mark.parametrize(
    ("path", "listed"),
    [
        (f"{ORDERS}/messages?", "messages"),
        (f"{ORDERS}/messages?state=scheduled&", "messages"),
        ("/scheduled?", "messages"),
        ("/locks?", "locks"),
    ],
)
def test_pages_cover_all_items_without_overlap(node: ClusterNode, path: str, listed: str) -> None:
    seen: list[Any] = []
    after: dict[str, Any] = {}
    for _ in range(4):
        page = done(node, "GET", path + urlencode({"limit": 1, **after}, doseq=True))
        seen += [each.get("id") or each["name"] for each in page[listed]]
        if page["next"] is None:
            break
        after = {"after": page["next"]}
    assert page["next"] is None
    assert len(set(seen)) == len(seen) == 3


def test_bulk_action_continues_from_cursor(node: ClusterNode) -> None:
    first = done(node, "POST", f"{ORDERS}/purge", {"limit": 2, "dry_run": True})
    body = {"limit": 2, "dry_run": True, "after": first["next"]}
    assert (first["matched"], done(node, "POST", f"{ORDERS}/purge", body)["matched"]) == (2, 1)


def test_redrive_sends_messages_to_given_exchange(node: ClusterNode) -> None:
    done(node, "PUT", "/queues/%2F/other", {})
    body = {"exchange": "", "routing_key": "other"}
    assert done(node, "POST", f"{ORDERS}/redrive", body)["done"] == 3
    eventually(
        lambda: done(node, "GET", "/queues/%2F/other")["ready"] == 3, 20, "the messages to arrive"
    )
