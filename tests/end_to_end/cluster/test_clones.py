"""Tests real nodes beside clones of their disks, and nodes that change their addresses."""

import json
import shutil
from contextlib import ExitStack
from pathlib import Path

import pytest

from tests.end_to_end.celery_load import celery_load
from tests.end_to_end.storage.rebuilds import take_snapshot, wait_logged, wait_rebuilt
from tests.support.cluster import READY_S, Cluster, ClusterNode, eventually
from tests.support.commands import raftmq
from tests.support.ports import free_port

pytestmark = pytest.mark.slow

WARNING = "claims to be node"


def listed(node: ClusterNode) -> list[str]:
    return [each["address"] for each in json.loads(node.http("/cluster/members")[1])["nodes"]]


def addresses(cluster: Cluster) -> list[str]:
    return [f"127.0.0.1:{node.peer_port}" for node in cluster.nodes]


def status(cluster: Cluster) -> str:
    done = raftmq("status", "--url", cluster.http_urls[2], cwd=cluster.directory)
    assert done.stdout, done.stderr
    return " ".join(done.stdout.split())


def test_production_ignores_clones_whose_settings_are_then_corrected(tmp_path: Path) -> None:
    staging = Cluster(tmp_path / "staging")
    clones = staging.nodes[:2]
    with Cluster(tmp_path / "production") as production, ExitStack() as stack:
        stack.callback(staging.stop)
        production.wait_settled()
        originals = production.nodes[:2]
        for node in originals:
            production.pause(node)
        for node, clone in zip(originals, clones, strict=True):
            shutil.copytree(node.data_dir, clone.data_dir)
        for node in originals:
            production.resume(node)
        with celery_load(production.url, tmp_path) as load:
            staging.founders = [*clones, production.node("n3")]
            for clone in clones:
                staging.restart(clone)
            eventually(lambda: status(production).count(WARNING) == 2, READY_S, "two warnings")
            production.kill("n1")
            load.wait_more()
            production.restart("n1")
            production.wait_ready()

            staging.stop()
            staging.founders = staging.nodes
            for clone in clones:
                staging.restart(clone)
            staging.wait_ready()
            eventually(lambda: WARNING not in status(production), READY_S, "no warning")
            staging.restart("n3")
            wait_rebuilt(staging, staging.node("n3"))
            load.wait_more()
        production.wait_ready()
        for cluster in production, staging:
            assert all(listed(node) == addresses(cluster) for node in cluster.nodes)
        assert not any("rebuilt" in node.log() for node in production.nodes)


def test_one_node_and_then_all_nodes_move(tmp_path: Path) -> None:
    with Cluster(tmp_path) as cluster:
        cluster.wait_settled()
        for moved in cluster.nodes[:1], cluster.nodes:
            for node in moved:
                cluster.kill(node)
                node.peer_port = free_port()
            cluster.start()
            cluster.wait_ready()
            eventually(lambda: listed(cluster.nodes[1]) == addresses(cluster), READY_S, "the list")
        assert not any(WARNING in node.log() for node in cluster.nodes)


@pytest.mark.long
def test_old_copy_at_new_address_is_rebuilt_once_peers_list_it(tmp_path: Path) -> None:
    with Cluster(tmp_path) as cluster:
        cluster.wait_settled()
        node, *peers = cluster.nodes
        snapshot = take_snapshot(cluster, node)
        with celery_load(cluster.url, tmp_path) as load:
            load.wait_more()
        cluster.kill(node)
        node.data_dir, node.peer_port = snapshot, free_port()
        cluster.restart(node)
        for peer in peers:
            wait_logged(peer, "correct --cluster-nodes")
        for peer in peers:
            cluster.terminate(peer)
            cluster.restart(peer)
        wait_rebuilt(cluster, node)
