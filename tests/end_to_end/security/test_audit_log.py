"""Tests that a node's audit log records changes, including over HTTP, across restarts."""

import http.client
import json
from base64 import b64encode
from pathlib import Path
from typing import Any

import pytest

from broker.tasks import selection
from tests.end_to_end.http_calls import client_of
from tests.support.certificates import PASSWORD, Authority, secured_by
from tests.support.cluster import Cluster, ClusterNode

pytestmark = pytest.mark.slow

FAR = "127.0.0.9"
LOGIN = b64encode(f"admin:{PASSWORD}".encode()).decode()


def ask(node: ClusterNode, method: str, path: str, body: Any = None) -> Any:
    """Send a request from a different source address than the node's own."""
    link = http.client.HTTPConnection(
        "127.0.0.1", node.http_port, timeout=30, source_address=(FAR, 0)
    )
    headers = {"Authorization": f"Basic {LOGIN}", "Content-Type": "application/json"}
    link.request(method, path, None if method == "GET" else json.dumps(body or {}), headers)
    answer = link.getresponse()
    told = json.loads(answer.read())
    link.close()
    assert answer.status == 200, told
    return told


def read_audit_log(node: ClusterNode) -> list[tuple[str, str, str]]:
    records = ask(node, "GET", "/audit")
    return [(each["did"], each["address"], each["outcome"]) for each in reversed(records)]


def test_each_action_has_one_audit_record_with_client_address(tmp_path: Path) -> None:
    trust = Authority(tmp_path / "ca").issue("node", "127.0.0.1")
    with Cluster(tmp_path, nodes=1, settings=secured_by(trust)) as cluster:
        cluster.wait_ready()
        node, place = cluster.nodes[0], "/queues/%2F/work"
        ask(node, "PUT", "/log", {"level": "warning"})
        for name in ("work", "other"):
            ask(node, "PUT", f"/queues/%2F/{name}")
        for _ in range(30):
            ask(node, "POST", f"{place}/publish", {"body": "tea"})
        ask(node, "POST", f"{place}/delete", {"older_than": 0.001, "dry_run": True})
        ask(node, "POST", f"{place}/requeue", {"dry_run": True})
        with client_of(cluster) as client:
            action = selection.move(client, "work", "", "other")
            chosen = selection.Selection("work")
            selection.apply_action(client, chosen, action, limit=10, rate=50)
            selection.apply_action(client, chosen, selection.remove(client, "work", dry_run=True))
        ask(node, "POST", f"{place}/purge")
        ask(node, "DELETE", place)
        told_before = read_audit_log(node)
        moved = told_before.pop(1)
        assert moved[:2] == ("move messages", "127.0.0.1")
        assert moved[2].startswith("done: 10 (")
        assert told_before == [
            ("set log level", FAR, "done"),
            ("delete messages", FAR, "done: 20"),
            ("delete queue", FAR, "done: 0"),
        ]
        assert node.log().count('"did":"delete queue"') == 1, "on each level"
        cluster.stop()
        cluster.start()
        cluster.wait_ready()
        assert read_audit_log(node) == [told_before[0], moved, *told_before[1:]]
