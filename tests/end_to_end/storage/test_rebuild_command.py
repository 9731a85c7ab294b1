"""Tests for `raftmq node rebuild` on real nodes."""

import os
import signal
from contextlib import suppress
from pathlib import Path

import pytest

from broker.client import Client
from tests.end_to_end.celery_load import celery_load
from tests.end_to_end.cluster.members import wait_settled
from tests.end_to_end.storage import counting_node
from tests.end_to_end.storage.rebuilds import (
    assert_audited,
    request_rebuild,
    wait_logged,
    wait_rebuilt,
)
from tests.support.cluster import READY_S, Cluster, ClusterNode, eventually

pytestmark = pytest.mark.slow

PURGED_MIB = 100


class CountingCluster(Cluster):
    def arguments(self, node: ClusterNode) -> list[str]:
        words = super().arguments(node)
        words[1:3] = [counting_node.__file__]
        return words


def descriptors(pid: int) -> list[str]:
    targets = []
    for link in Path(f"/proc/{pid}/fd").iterdir():
        with suppress(FileNotFoundError):
            targets.append(os.readlink(link))
    return targets


def threads(pid: int) -> list[str]:
    return os.listdir(f"/proc/{pid}/task")


def test_running_node_is_rebuilt_in_its_process_without_leaks(tmp_path: Path) -> None:
    with CountingCluster(tmp_path, shards=2) as cluster:
        cluster.wait_ready()
        wait_settled(cluster)
        node = cluster.leader_of(0)
        assert node.process is not None
        pid = node.process.pid
        for path in ("/status", "/metrics", "/queues", "/audit"):
            assert node.http(path, 20.0)[0] == 200
        usual_descriptors, old_threads = len(descriptors(pid)), threads(pid)

        request_rebuild(node)
        wait_rebuilt(cluster, node)
        assert_audited(node, "requested")

        node.process.send_signal(signal.SIGUSR1)
        wait_logged(node, "engines in memory")
        assert "engines in memory: 1" in node.log()
        eventually(lambda: len(descriptors(pid)) <= usual_descriptors, 10.0, "no more descriptors")
        assert not [id for id in old_threads if f"thread {id} is " in node.log()]
        held = [*descriptors(pid), *Path(f"/proc/{pid}/maps").read_text().splitlines()]
        assert not [each for each in held if str(node.data_dir) in each and "(deleted)" in each]
        assert cluster.terminate(node) == 0


@pytest.mark.long
@pytest.mark.parametrize("state", ["running", "stopped"])
def test_rebuild_shrinks_the_data_file(cluster: Cluster, state: str) -> None:
    node = cluster.node("n2")
    file = node.data_dir / "data.mdb"
    with Client(cluster.url, timeout=READY_S) as client:
        client.declare_queue("purged")
        for _ in range(2 * PURGED_MIB):
            client.publish(os.urandom(1 << 19), routing_key="purged")
        eventually(lambda: file.stat().st_size > PURGED_MIB << 20, READY_S, "the file to grow")
        client.delete_queue("purged")
    with celery_load(cluster.url, cluster.directory):
        if state == "stopped":
            assert cluster.terminate(node) == 0
        request_rebuild(node)
        cluster.start()
        wait_rebuilt(cluster, node)
        assert_audited(node, "requested")
    assert file.stat().st_size < (PURGED_MIB << 20) / 2

    # The request is used up.
    assert cluster.terminate(node) == 0
    cluster.restart(node)
    wait_rebuilt(cluster, node)
