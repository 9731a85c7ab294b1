"""Tests that a snapshot of a busy node has recent write counts of its peers."""

import time

import pytest

from broker.server.markers import Marker
from tests.end_to_end.storage.rebuilds import start_from, take_snapshot
from tests.end_to_end.traffic import publish
from tests.support.cluster import Cluster, eventually


@pytest.mark.slow
def test_snapshot_under_light_load_exposes_an_older_snapshot(cluster: Cluster) -> None:
    cluster.wait_settled()
    older, newer, _ = cluster.nodes
    publish(cluster.url, "q", range(1))
    first = take_snapshot(cluster, older)
    for _ in range(12):  # too often for the nodes to be idle, and too little to fill a journal
        publish(cluster.url, "q", range(1))
        time.sleep(0.35)
    second = take_snapshot(cluster, newer)
    for node in cluster.nodes:
        cluster.kill(node)
    start_from(cluster, older, first)
    start_from(cluster, newer, second)
    eventually(lambda: Marker.OUTDATED.is_in(older.data_dir), 20.0, "the old copy to be detected")
