"""A node whose disk is slow, and not dead, is found by `raftmq doctor`, and others do its work."""

from __future__ import annotations

from pathlib import Path

import pytest

from broker.client import Client
from tests.cluster import eventually
from tests.end_to_end.stalls import slow_down, stalling_cluster
from tests.end_to_end.test_cli import raftmq
from tests.end_to_end.traffic import Publisher

SYNC_MS = 400


@pytest.mark.slow
def test_doctor_names_the_slow_disk_and_no_wrong_cause(tmp_path: Path) -> None:
    with stalling_cluster(tmp_path) as cluster:
        cluster.wait_ready()
        slow = cluster.node("n2")
        with Publisher(cluster.url, "work") as traffic:
            traffic.wait_more(20)
            slow_down(slow, SYNC_MS)

            def is_found() -> bool:
                examined = raftmq("doctor", "--url", cluster.node("n1").address, cwd=tmp_path)
                assert "HTTP" not in examined.stdout
                return "The disk of node n2 takes" in examined.stdout

            eventually(is_found, 60.0, "the slow disk to be found")  # a node counts for 10 s


@pytest.mark.slow
def test_a_client_of_the_slow_node_stops_waiting_for_its_disk(tmp_path: Path) -> None:
    with stalling_cluster(tmp_path) as cluster:
        cluster.wait_ready()
        with Publisher(cluster.url, "work") as traffic:
            traffic.wait_more(20)
            slow = cluster.leader_of_queue("work")
            with Client(cluster.url_of(slow)) as client:
                client.publish(b"", routing_key="work")
                slow_down(slow, SYNC_MS)
                eventually(lambda: client.node != slow.id, 30.0, "the client to move")
            assert cluster.leader_of_queue("work") is not slow
            traffic.wait_more(200, timeout_s=200 * SYNC_MS / 4000)
        assert "so other nodes take over its shards" in slow.log()
