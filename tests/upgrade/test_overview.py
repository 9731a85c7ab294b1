"""Tests for the HTTP API of a node whose peers run an earlier version."""

import pytest

from tests.end_to_end.http_calls import done
from tests.end_to_end.queries import read
from tests.upgrade.earlier import MixedVersionCluster
from tests.upgrade.rolling import cluster, release, replace

pytestmark = [pytest.mark.slow, pytest.mark.timeout(600)]
__all__ = ["cluster", "release"]


def test_both_versions_report_on_whole_cluster(cluster: MixedVersionCluster) -> None:
    replace(cluster, "n1", kill=False)
    today, earlier, _ = cluster.nodes
    names = {f"q{number}" for number in range(9)}  # enough for every node to lead some
    for name in names:
        done(today, "PUT", f"/queues/%2F/{name}", {})
        done(today, "POST", f"/queues/%2F/{name}/publish", {"body": "a"})
    for node in (today, earlier):
        assert "Not Found: " in str(node.http("/a/later/route")), "the dashboard recognizes this"
        queues = read(node, "/queues")
        assert {queue["name"]: queue["ready"] for queue in queues} == dict.fromkeys(names, 1)
    seen = read(today, "/overview")
    assert {each["name"] for each in seen["findings"]} == {"RaftMQVersionsDiffer"}
    assert seen["sums"]["ready"] == 9
    assert {each["node"] for each in read(today, "/sessions")} <= {"n1", "n2", "n3"}
    done(earlier, "POST", "/queues/%2F/q1/pause", {})
    done(today, "POST", "/queues/%2F/q2/pause", {})
    paused = {q["name"]: q["paused_since_ms"] for q in read(today, "/queues") if q["settings"]}
    assert paused["q1"] and paused["q2"]
