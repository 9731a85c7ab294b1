"""Tests for real nodes that start before their volumes are mounted."""

import os
import subprocess
from pathlib import Path

import pytest

from broker.client import Client
from broker.wire.status import decode_cluster
from tests.end_to_end.celery_load import celery_load
from tests.end_to_end.storage.rebuilds import wait_logged, wait_rebuilt
from tests.support import commands
from tests.support.cluster import READY_S, Cluster, ClusterNode, eventually

pytestmark = pytest.mark.slow


@pytest.fixture
def mount():
    """A function that mounts the volume of a node, which `start_without_volume` has set apart."""
    if os.geteuid() != 0:
        pytest.skip("mounting needs root")
    mounted = []

    def bind(node: ClusterNode, target: Path | None = None) -> None:
        target = target or node.data_dir
        command = ["mount", "--bind", node.directory / "volume", target]
        done = subprocess.run(command, capture_output=True, text=True, check=False)
        if done.returncode:
            pytest.skip(f"cannot mount here: {done.stderr.strip()}")
        mounted.append(target)

    def undo(node: ClusterNode) -> None:
        subprocess.run(["umount", node.data_dir], check=True)
        mounted.remove(node.data_dir)

    bind.undo = undo
    yield bind
    for target in mounted:
        subprocess.run(["umount", "--lazy", target], check=True)


def start_without_volume(cluster: Cluster, *nodes: ClusterNode) -> None:
    for node in nodes:
        assert cluster.terminate(node) == 0
        node.data_dir.rename(node.directory / "volume")
        node.data_dir.mkdir()
    cluster.start()


def store_result(cluster: Cluster) -> None:
    cluster.wait_settled()
    with Client(cluster.url, timeout=READY_S) as client:
        client.results.put("order", b"paid")


def stored_result(cluster: Cluster) -> bytes | None:
    cluster.wait_ready()
    with Client(cluster.url, timeout=READY_S) as client:
        return client.results.get("order")


def status_of(node: ClusterNode) -> str:
    words = ("status", "--url", node.http_url)
    return commands.raftmq(*words, cwd=node.directory, timeout_s=READY_S).stdout


def wait_reported(node: ClusterNode, text: str) -> None:
    eventually(lambda: text in status_of(node), READY_S, f"{node.id} to report {text!r}")


def test_waiting_majority_uses_its_volumes(mount, cluster: Cluster) -> None:
    store_result(cluster)
    *late, third = cluster.nodes
    start_without_volume(cluster, *late)
    wait_reported(third, "mount any missing volume")
    for node in late:
        mount(node)
    assert stored_result(cluster) == b"paid"
    members = decode_cluster(third.http("/cluster/members")[1]).nodes
    assert [each.incarnation for each in members] == [0, 0, 0]


def test_node_that_was_rebuilt_beside_its_volume_moves_back(mount, cluster, tmp_path) -> None:
    cluster.wait_settled()
    first, _, node = cluster.nodes
    with celery_load(cluster.url, tmp_path):
        start_without_volume(cluster, node)
        wait_rebuilt(cluster, node)
        wait_reported(first, "n3 was rebuilt in the last day, because its data directory was empty")
        mount(node)
        wait_rebuilt(cluster, node, 2)
    assert node.metric("raftmq_data_hidden") == 0
    cluster.terminate(node)
    cluster.restart(node)
    wait_rebuilt(cluster, node, 2)
    assert node.metric("raftmq_recently_rebuilt") == 1


@pytest.mark.long
def test_unmounting_reveals_the_data_of_a_rebuilt_majority(mount, cluster: Cluster) -> None:
    cluster.wait_settled()
    *late, third = cluster.nodes
    for node in late:
        start_without_volume(cluster, node)
        wait_rebuilt(cluster, node)
    store_result(cluster)
    cluster.stop()
    for node in late:
        mount(node)
    cluster.start()
    for node in late:
        wait_reported(third, f"{node.id} was rebuilt in a newer data directory")
    for node in late:
        mount.undo(node)
    assert stored_result(cluster) == b"paid"


def test_single_server_waits_for_volume_on_its_working_directory(mount, tmp_path) -> None:
    """The name of the cluster and its shard count are stored only on the volume."""
    with Cluster(tmp_path, nodes=1) as cluster:
        store_result(cluster)
        (node,) = cluster.nodes
        cluster.terminate(node)
        (node.directory / "volume").mkdir()
        node.data_dir.rename(node.directory / "volume" / "data")
        words = cluster.arguments(node)
        cluster.arguments = lambda _: [*words[: words.index("--data-dir")], "--data-dir", "data"]
        cluster.settings["RAFTMQ_NO_NEW_CLUSTER"] = "1"
        cluster.restart(node)
        wait_logged(node, "is waiting for its data")
        assert cluster.terminate(node) == 0 and not node.data_dir.exists()
        node.log_path.unlink()
        cluster.restart(node)
        wait_logged(node, "is waiting for its data")
        mount(node, node.directory)
        assert stored_result(cluster) == b"paid"


def test_new_cluster_reports_the_data_that_hides_it(mount, tmp_path) -> None:
    with Cluster(tmp_path, nodes=1) as cluster:
        store_result(cluster)
        (node,) = cluster.nodes
        start_without_volume(cluster, node)
        assert stored_result(cluster) is None
        mount(node)
        wait_reported(node, "To switch to that data, restart the node")
        cluster.terminate(node)
        cluster.restart(node)
        assert stored_result(cluster) == b"paid"
        assert "RaftMQDataHidden" not in status_of(node)


def test_moved_directory_is_reported_until_it_is_back(tmp_path) -> None:
    with Cluster(tmp_path, nodes=1) as cluster:
        cluster.wait_ready()
        (node,) = cluster.nodes
        moved = node.data_dir.rename(tmp_path / "moved")
        wait_reported(node, "would start without it")
        assert node.metric("raftmq_data_hidden") == 1
        moved.rename(node.data_dir)
        eventually(lambda: not cluster.status(node).signs.hidden_data, READY_S, "no warning")
