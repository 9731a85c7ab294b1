"""The first nodes of a cluster, and how one node becomes three: real processes."""

from __future__ import annotations

import shutil
from pathlib import Path

import pytest

from broker.client import Client
from tests.end_to_end.test_members import add, done, state_of, wait_ended, wait_settled
from tests.end_to_end.traffic import Publisher, assert_each_once, receive
from tests.support.cluster import Cluster, eventually

pytestmark = pytest.mark.slow


def test_a_program_of_the_first_node_goes_on_when_that_node_stops(tmp_path: Path) -> None:
    with Cluster(tmp_path, nodes=1, shards=2) as cluster:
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


def test_one_node_grows_to_three_and_back_under_traffic(tmp_path: Path) -> None:
    """As docs/one-server.md says. Nothing is lost, and nobody waits for long."""
    with Cluster(tmp_path, nodes=1, shards=3) as cluster:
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


def test_a_node_that_only_the_list_of_settings_names_joins_the_cluster_that_exists(
    tmp_path: Path,
) -> None:
    with Cluster(tmp_path, nodes=1, shards=2) as cluster:
        cluster.wait_ready()
        node = cluster.join("n2")
        cluster.founders.append(node)
        cluster.restart(node)
        eventually(lambda: "cluster add n2" in node.log(), 10.0, "to be told what is missing")
        assert not node.data_dir.exists()
        cluster.terminate("n1")
        cluster.restart("n1")  # its list names n2 too now
        cluster.wait_ready(nodes=[cluster.node("n1")])
        assert cluster.node("n1").log().count("data, which is a new directory") == 1
        done(cluster, "add", "n2", f"127.0.0.1:{node.peer_port}")
        cluster.wait_ready(nodes=[node])
        assert state_of(cluster, "n2") == "joining"


def test_a_node_does_not_go_on_beside_a_cluster_that_took_its_name(tmp_path: Path) -> None:
    """The new nodes of a longer list were started first, while the old one was stopped."""
    with Cluster(tmp_path, nodes=1, shards=2) as cluster:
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
        assert "n2 and n3 have created another cluster with n1 in its list" in old.log()
        for node in new:
            cluster.terminate(node)
            shutil.rmtree(node.data_dir)
        cluster.restart(old)
        cluster.wait_ready(nodes=[old])
        cluster.restart(new[0])
        done(cluster, "add", "n2", f"127.0.0.1:{new[0].peer_port}")
        cluster.wait_ready(nodes=new[:1])


def test_nodes_that_decide_together_go_on_beside_a_cluster_that_took_their_names(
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
            eventually(lambda log=node.log: "another cluster with n" in log(), 20.0, "a warning")  # type: ignore[misc]
        cluster.wait_ready(nodes=old)


def test_new_nodes_that_start_together_with_the_old_one_found_no_second_cluster(
    tmp_path: Path,
) -> None:
    with Cluster(tmp_path, nodes=1, shards=2) as cluster:
        cluster.wait_ready()
        cluster.terminate("n1")
        new = [cluster.join(name) for name in ("n2", "n3")]
        cluster.founders += new
        cluster.start()
        for node in new:
            eventually(lambda log=node.log: "cluster add" in log(), 20.0, "to be told what to do")  # type: ignore[misc]
            assert not node.data_dir.exists()
        cluster.wait_ready(nodes=[cluster.node("n1")])


def test_a_node_goes_on_when_another_cluster_answers_at_an_old_address(tmp_path: Path) -> None:
    with (
        Cluster(tmp_path / "shop", nodes=1, shards=2) as shop,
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
        eventually(lambda: "is a node of another cluster" in n1.log(), 20.0, "a warning")
        shop.wait_ready(nodes=[n1])


def test_a_first_node_with_another_number_of_shards_is_not_lost(tmp_path: Path) -> None:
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
