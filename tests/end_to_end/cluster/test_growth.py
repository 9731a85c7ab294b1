"""Tests for bootstrapping a cluster and growing it from one node to three."""

import shutil
from pathlib import Path

import pytest

from broker.client import Client
from tests.end_to_end.cluster.members import add, done, state_of, wait_ended, wait_settled
from tests.end_to_end.traffic import Publisher, assert_each_once, receive
from tests.support.cluster import Cluster, eventually

pytestmark = pytest.mark.slow


def test_client_of_first_node_fails_over_to_added_nodes(tmp_path: Path) -> None:
    with Cluster(tmp_path, nodes=1, shards=2, grows=True) as cluster:
        cluster.wait_ready()
        first = cluster.node("n1")
        with Client(cluster.url_of(first)) as client:
            client.declare_queue("tasks")
            client.publish(b"before", "", "tasks")
            add(cluster, "n2")
            add(cluster, "n3")
            cluster.kill(first)
            client.publish(b"after", "", "tasks", timeout=20.0)
            assert client.node in ("n2", "n3")


@pytest.mark.smoke
def test_cluster_grows_from_one_node_to_three_and_back_under_load(tmp_path: Path) -> None:
    """Follow the steps in docs/reference/installation.md and check that no message is lost."""
    with Cluster(tmp_path, nodes=1, shards=3, grows=True) as cluster:
        cluster.wait_ready()
        with Publisher(cluster.url, "growing") as traffic:
            traffic.wait_more(50)
            for name in ("n2", "n3"):
                add(cluster, name)
            traffic.wait_more(50)
            for name in ("n3", "n2"):
                done(cluster, "remove", name, "--yes")
                assert wait_ended(cluster.node(name)) == 0
                wait_settled(cluster)
            traffic.wait_more(50)
        print(f"longest pause: {traffic.longest_pause_s:.2f} s")
        confirmed = traffic.confirmed
        assert_each_once(receive(cluster.url, "growing", confirmed), confirmed)


def test_node_added_only_to_node_list_joins_existing_cluster(
    tmp_path: Path,
) -> None:
    with Cluster(tmp_path, nodes=1, shards=2, grows=True) as cluster:
        cluster.wait_ready()
        node = cluster.join("n2")
        cluster.founders.append(node)
        cluster.restart(node)
        eventually(lambda: "cluster add n2" in node.log(), 10.0, "to be told what is missing")
        assert not node.data_dir.exists()
        cluster.terminate("n1")
        cluster.restart("n1")  # its node list now includes n2
        cluster.wait_ready(nodes=[cluster.node("n1")])
        assert cluster.node("n1").log().count("data (new directory)") == 1
        done(cluster, "add", "n2", f"127.0.0.1:{node.peer_port}")
        cluster.wait_ready(nodes=[node])
        assert state_of(cluster, "n2") == "joining"


def test_node_exits_when_another_cluster_has_taken_its_name(tmp_path: Path) -> None:
    """The new nodes of an extended node list start while the old node is stopped."""
    with Cluster(tmp_path, nodes=1, shards=2, grows=True) as cluster:
        cluster.wait_ready()
        old = cluster.node("n1")
        cluster.terminate(old)
        new = [cluster.join(name) for name in ("n2", "n3")]
        cluster.founders += new
        for node in new:
            cluster.restart(node)
        cluster.wait_ready(nodes=new)
        cluster.restart(old)
        assert wait_ended(old) == 2
        assert "n2 and n3 created a second cluster that lists n1" in old.log()
        for node in new:
            cluster.terminate(node)
            shutil.rmtree(node.data_dir)
        cluster.restart(old)
        cluster.wait_ready(nodes=[old])
        cluster.restart(new[0])
        done(cluster, "add", "n2", f"127.0.0.1:{new[0].peer_port}")
        cluster.wait_ready(nodes=new[:1])


def test_nodes_with_quorum_keep_running_when_another_cluster_lists_them(
    tmp_path: Path,
) -> None:
    with Cluster(tmp_path, nodes=2, shards=2) as cluster:
        cluster.wait_ready()
        old = list(cluster.nodes)
        for node in old:
            cluster.terminate(node)
        new = [cluster.join(name) for name in ("n3", "n4", "n5")]
        cluster.founders += new
        for node in new:
            cluster.restart(node)
        cluster.wait_ready(nodes=new)
        for node in old:
            cluster.restart(node)
        for node in old:
            eventually(
                lambda log=node.log: "a second cluster that lists n" in log(), 20.0, "a warning"
            )  # type: ignore[misc]
        cluster.wait_ready(nodes=old)


def test_new_nodes_started_with_existing_node_do_not_form_second_cluster(
    tmp_path: Path,
) -> None:
    with Cluster(tmp_path, nodes=1, shards=2, grows=True) as cluster:
        cluster.wait_ready()
        cluster.terminate("n1")
        new = [cluster.join(name) for name in ("n2", "n3")]
        cluster.founders += new
        cluster.start()
        for node in new:
            eventually(lambda log=node.log: "cluster add" in log(), 20.0, "to be told what to do")  # type: ignore[misc]
            assert not node.data_dir.exists()
        cluster.wait_ready(nodes=[cluster.node("n1")])


def test_node_keeps_running_when_peer_address_belongs_to_another_cluster(tmp_path: Path) -> None:
    with (
        Cluster(tmp_path / "shop", nodes=1, shards=2, grows=True) as shop,
        Cluster(tmp_path / "staging", nodes=2, shards=2) as staging,
    ):
        shop.wait_ready()
        staging.wait_ready()
        shop.terminate("n1")
        old = shop.join("n4")
        old.peer_port = staging.node("n1").peer_port
        shop.founders.append(old)
        shop.restart("n1")
        n1 = shop.node("n1")
        eventually(lambda: "belongs to another cluster" in n1.log(), 20.0, "a warning")
        shop.wait_ready(nodes=[n1])


def test_initial_node_with_wrong_shard_count_exits_and_can_join_later(tmp_path: Path) -> None:
    cluster = Cluster(tmp_path, nodes=3, shards=2)
    try:
        odd = cluster.node("n3")
        cluster.shards = 4
        cluster.restart(odd)
        cluster.shards = 2
        cluster.start()
        assert wait_ended(odd) == 2
        assert "--shards is 4" in odd.log()
        assert not odd.data_dir.exists()
        cluster.restart(odd)
        cluster.wait_ready()
        assert len(cluster.running) == 3
    finally:
        cluster.stop()
