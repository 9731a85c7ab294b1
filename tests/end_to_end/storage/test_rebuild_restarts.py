"""Tests for what a node must and must not carry over when it restarts within its process."""

from pathlib import Path

import pytest

from broker.client import Client
from broker.server.markers import Marker
from tests.end_to_end.cluster.members import wait_ended, wait_settled
from tests.end_to_end.storage import signaled_node
from tests.end_to_end.storage.disks import damage_the_state
from tests.end_to_end.storage.rebuilds import request_rebuild, wait_logged, wait_rebuilt
from tests.support.cluster import READY_S, Cluster, eventually

pytestmark = [pytest.mark.slow, pytest.mark.long]

REBUILDING = "is being rebuilt from the other nodes"


@pytest.mark.parametrize("step", signaled_node.STEPS)
def test_sigterm_during_a_restart_stops_the_node(cluster: Cluster, step: str) -> None:
    wait_settled(cluster)
    node = cluster.node("n3")
    cluster.kill(node)
    python, _, _, *words = cluster.arguments(node)
    cluster.arguments = lambda _: [python, signaled_node.__file__, *words]
    cluster.settings["SIGNAL_AT"] = step
    request_rebuild(node)
    cluster.restart(node)
    eventually(lambda: not node.running or REBUILDING in node.log(), READY_S, "a decision")
    assert not node.running
    assert wait_ended(node) == 0


def test_rebuild_does_not_reset_the_admin_password_again(tmp_path: Path) -> None:
    settings = {"RAFTMQ_ADMIN_PASSWORD": "the-first-password"}
    with Cluster(tmp_path, shards=2, settings=settings) as cluster:
        cluster.wait_ready()
        node = cluster.node("n3")
        with Client(cluster.url_of("n1"), timeout=READY_S) as client:
            eventually(client.users, READY_S, "the admin")
            client.set_user("admin", password="the-lost-password", keep_old=600)
            cluster.terminate(node)
            cluster.settings["RAFTMQ_RESET_ADMIN"] = "1"
            cluster.restart(node)
            eventually(lambda: client.users()[0].passwords == 1, 20.0, "the reset")
            client.set_user("admin", password="the-later-password", keep_old=600)
            request_rebuild(node)
            wait_rebuilt(cluster, node)
            assert client.users()[0].passwords == 2


def test_request_can_be_canceled_while_the_node_waits(cluster: Cluster) -> None:
    wait_settled(cluster)
    cluster.stop()
    node = cluster.node("n3")
    damage_the_state(node, 0)
    Marker.KEEP.write(node.data_dir, "a fork")
    request_rebuild(node)
    cluster.restart(node)
    wait_logged(node, "cannot join yet")
    (node.data_dir / Marker.REQUESTED.value).unlink()
    cluster.start()
    eventually(lambda: not node.running or REBUILDING in node.log(), READY_S, "a decision")
    assert REBUILDING not in node.log()


def test_forked_directory_is_kept_even_if_it_is_outdated(cluster: Cluster) -> None:
    wait_settled(cluster)
    node = cluster.node("n3")
    cluster.kill(node)
    Marker.KEEP.write(node.data_dir, "a fork")
    Marker.OUTDATED.write(node.data_dir, "an old copy")
    cluster.restart(node)
    eventually(lambda: "only copy" in node.log() or REBUILDING in node.log(), READY_S, "a decision")
    assert REBUILDING not in node.log()
    request_rebuild(node)
    wait_rebuilt(cluster, node)
