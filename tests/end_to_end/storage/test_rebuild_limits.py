"""Tests for the cases in which real nodes must not rebuild themselves."""

from pathlib import Path

import pytest

from tests.end_to_end.celery_load import celery_load
from tests.end_to_end.cluster.members import wait_ended, wait_settled
from tests.end_to_end.storage.disks import restored, resume
from tests.end_to_end.storage.rebuilds import (
    FAULTS,
    Fault,
    assert_audited,
    corrupt,
    request_rebuild,
    start_from,
    take_snapshot,
    wait_logged,
    wait_rebuilt,
)
from tests.end_to_end.traffic import assert_each_once, publish, receive
from tests.support.cluster import READY_S, Cluster, ClusterNode, eventually
from tests.support.commands import raftmq
from tests.support.lost_disk import empty

pytestmark = pytest.mark.slow

COUNT = 50


def fill(cluster: Cluster) -> None:
    publish(cluster.url, "kept", range(COUNT))
    wait_settled(cluster)
    cluster.wait_caught_up()


def assert_recoverable(cluster: Cluster, node: ClusterNode) -> None:
    """Check that `raftmq node recover` gets all messages from this node's directory."""
    cluster.stop()
    file = cluster.directory / "recovered.backup"
    words = ("node", "recover", file, "--data-dir", node.data_dir, "--accept-loss", "test")
    done = raftmq(*words, cwd=cluster.directory, timeout_s=READY_S)
    assert done.returncode == 0, done.stderr
    with restored(file, cluster.directory / "recovered", 1) as recovered:
        resume(recovered)
        assert_each_once(receive(recovered.url, "kept", COUNT), COUNT)


@pytest.mark.long
def test_two_empty_nodes_wait_and_name_the_recovery_command(cluster: Cluster) -> None:
    fill(cluster)
    *lost, last = cluster.nodes
    for node in lost:
        cluster.kill(node)
        empty(node)
    cluster.start()
    for node in lost:
        wait_logged(node, "raftmq node recover")
    assert not [node for node in lost if (node.data_dir / "data.mdb").exists()]
    assert_recoverable(cluster, last)


@pytest.mark.long
def test_second_cluster_of_two_empty_nodes_leaves_the_third_untouched(cluster: Cluster) -> None:
    fill(cluster)
    *lost, last = cluster.nodes
    cluster.stop()
    for node in lost:
        empty(node)
        cluster.restart(node)
    cluster.wait_ready()
    publish(cluster.url, "other", range(2 * COUNT))
    cluster.restart(last)
    eventually(lambda: last.http("/status")[0] == 200, READY_S, "the third node to start")
    eventually(lambda: all(cluster.status(n).forks for n in cluster.nodes), READY_S, "the fork")
    assert_recoverable(cluster, last)


@pytest.mark.long
def test_snapshots_of_different_moments_leave_the_newest_recoverable(cluster: Cluster) -> None:
    wait_settled(cluster)
    *older, newest = cluster.nodes
    snapshots = [take_snapshot(cluster, node) for node in older]
    fill(cluster)
    for node in older:
        cluster.kill(node)
    assert cluster.terminate(newest) == 0
    cluster.restart(newest)
    for node, snapshot in zip(older, snapshots, strict=True):
        start_from(cluster, node, snapshot)
        wait_logged(node, "raftmq node recover")
    assert_recoverable(cluster, newest)


@pytest.mark.long
def test_disk_that_keeps_failing_is_rebuilt_only_on_request(cluster: Cluster) -> None:
    fill(cluster)
    node = cluster.node("n3")
    for incarnation in (1, 2, 3):
        corrupt(cluster, node)
        wait_rebuilt(cluster, node, incarnation)
    corrupt(cluster, node)
    eventually(
        lambda: any("24 hours" in each.waiting for each in cluster.status("n1").rebuilds),
        READY_S,
        "the limit to be reported",
    )
    request_rebuild(node)
    wait_rebuilt(cluster, node, 4)


@pytest.mark.long
@pytest.mark.parametrize("fault", FAULTS)
def test_node_without_auto_repair_is_rebuilt_only_on_request(tmp_path: Path, fault: Fault) -> None:
    with Cluster(tmp_path, settings={"RAFTMQ_NO_AUTO_REPAIR": "1"}) as cluster:
        cluster.wait_ready()
        node = cluster.node("n2")
        with celery_load(cluster.url, tmp_path):
            fault(cluster, node)
            if fault is corrupt:
                assert wait_ended(node) == 1
            else:
                wait_logged(node, "has --no-auto-repair")
            assert "raftmq node rebuild" in node.log().splitlines()[-1]
            request_rebuild(node)
            cluster.start()
            wait_rebuilt(cluster, node)
            assert_audited(node, "requested")


def test_single_node_with_a_corrupt_record_exits_and_keeps_its_data(tmp_path: Path) -> None:
    with Cluster(tmp_path, nodes=1) as cluster:
        cluster.wait_ready()
        (node,) = cluster.nodes
        corrupt(cluster, node)
        before = (node.data_dir / "data.mdb").read_bytes()
        assert wait_ended(node) == 1
        assert "the state of group 0" in node.log().splitlines()[-1]
        assert (node.data_dir / "data.mdb").read_bytes() == before
