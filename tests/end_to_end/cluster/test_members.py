"""Tests for adding and removing nodes of a running cluster under load."""

import shutil
from pathlib import Path

import click
import pytest

from broker.cli import cli
from broker.cli.commands.completion import node_names
from tests.end_to_end.cluster.members import (
    MOVED_S,
    QUEUE,
    add,
    done,
    members,
    raftmq,
    state_of,
    wait_ended,
    wait_settled,
)
from tests.end_to_end.storage.rebuilds import wait_logged, wait_rebuilt
from tests.end_to_end.traffic import Publisher, assert_each_once, receive
from tests.support import commands
from tests.support.cluster import (
    READY_S,
    Cluster,
    eventually,
)

pytestmark = pytest.mark.slow


def test_cluster_grows_to_five_nodes_and_removes_its_leader(tmp_path: Path) -> None:
    with Cluster(tmp_path, nodes=3, shards=5) as cluster:
        cluster.wait_ready()
        with Publisher(cluster.url, QUEUE) as traffic:
            traffic.wait_more(50)
            add(cluster, "n4")
            add(cluster, "n5")
            seen = wait_settled(cluster)
            kept = {node.node: node.votes for node in seen.nodes}
            assert all(0 in votes for votes in kept.values())
            assert kept["n4"] != [0] or kept["n5"] != [0], "nothing has moved"
            traffic.wait_more(50)

            leader = cluster.leader_of(0)
            done(cluster, "remove", leader.id)
            assert wait_ended(leader) == 0
            assert "was removed from the cluster" in leader.log()
            wait_settled(cluster)
            assert state_of(cluster, leader.id) == "removed"
            traffic.wait_more(50)

            cluster.restart(leader)
            assert wait_ended(leader) == 0, "it was told again"
        confirmed = traffic.confirmed
        assert_each_once(receive(cluster.url, QUEUE, confirmed), confirmed)


def test_joined_node_restarts_without_join_option(tmp_path: Path) -> None:
    with Cluster(tmp_path, nodes=3, shards=4) as cluster:
        cluster.wait_ready()
        node = add(cluster, "n4")
        cluster.kill(node)
        assert "--join" not in cluster.arguments(node)
        cluster.restart(node)
        cluster.wait_ready(nodes=[node])
        eventually(lambda: all(n.connected for n in members(cluster).nodes), 10.0, "all connected")


def test_node_with_mismatched_settings_neither_joins_nor_starts(
    tmp_path: Path,
) -> None:
    with Cluster(tmp_path, nodes=1, shards=2, grows=True) as cluster:
        cluster.wait_ready()
        node = cluster.join("n4")
        done(cluster, "add", "n4", f"127.0.0.1:{node.peer_port}")

        def refused(*words: str) -> None:
            result = commands.raftmq(*cluster.arguments(node)[3:], *words, cwd=tmp_path)
            assert result.returncode == 2, result.stderr
            assert f"raftmq: {words[0]} is {words[1]}, but the cluster" in result.stderr

        refused("--shards", "8")
        refused("--replication-factor", "5")
        assert not node.data_dir.exists()
        cluster.restart(node)
        cluster.wait_ready(nodes=[node])
        assert cluster.terminate(node) == 0
        refused("--shards", "8")
        refused("--cluster-name", "other")
        cluster.restart(node)
        cluster.wait_ready(nodes=[node])


def test_unlisted_node_waits_and_logs_how_to_add_it(tmp_path: Path) -> None:
    with Cluster(tmp_path, nodes=3, shards=2) as cluster:
        cluster.wait_ready()
        node = cluster.join("n4")
        cluster.restart(node)
        eventually(lambda: "cluster add n4" in node.log(), READY_S, "to be told what is missing")
        assert node.running
        done(cluster, "add", "n4", f"127.0.0.1:{node.peer_port}")
        cluster.wait_ready(nodes=[node])
        assert state_of(cluster, "n4") == "joining"


def test_removed_name_returns_only_when_it_is_added_again(tmp_path: Path) -> None:
    with Cluster(tmp_path, nodes=3, shards=4) as cluster:
        cluster.wait_ready()
        wait_settled(cluster)
        with Publisher(cluster.url, QUEUE) as traffic:
            traffic.wait_more(50)
            lost = cluster.leader_of(1)
            cluster.kill(lost)
            shutil.rmtree(lost.data_dir)
            traffic.wait_more(20)

            done(cluster, "remove", lost.id, "--yes")
            wait_settled(cluster)
            assert cluster.status(cluster.running[0]).failures_tolerated == 0
            cluster.restart(lost)
            wait_logged(lost, f"cluster add {lost.id}")
            assert not lost.data_dir.exists()

            done(cluster, "add", lost.id, f"127.0.0.1:{lost.peer_port}")
            done(cluster, "promote", lost.id)
            wait_rebuilt(cluster, lost, 2)
            traffic.wait_more(50)
        confirmed = traffic.confirmed
        assert_each_once(receive(cluster.url, QUEUE, confirmed), confirmed)


def test_removal_that_would_lose_quorum_is_rejected(tmp_path: Path) -> None:
    with Cluster(tmp_path, nodes=3, shards=2) as cluster:
        cluster.wait_ready()
        wait_settled(cluster)
        safe = raftmq(cluster, "check-stop", "n2")
        assert safe.returncode == 0 and "yes, n2 can stop" in safe.stdout, safe.stderr
        context = click.Context(cli)
        context.params["url"] = cluster.url
        # Completion returns nothing if the cluster does not respond within its short timeout.
        names = eventually(
            lambda: node_names(context, click.Argument(["name"]), "n"), MOVED_S, "completions"
        )
        assert names == ["n1", "n2", "n3"]
        cluster.kill("n3")
        eventually(
            lambda: not {n.node: n.connected for n in members(cluster).nodes}["n3"], 15.0, "silence"
        )
        unsafe = raftmq(cluster, "check-stop", "n2")
        assert (
            unsafe.returncode == 1
            and "shards 0-1 would become unavailable: n3 is down" in unsafe.stdout
        )
        asked = raftmq(cluster, "remove", "n2")
        assert asked.returncode == 2
        assert (
            "2 members will remain in cluster 'test' without n2: "
            "any further failure will stop the cluster" in asked.stderr
        )
        assert "add --yes" in asked.stderr
        assert "nothing was changed" in raftmq(cluster, "remove", "n3", "--dry-run").stdout
        assert state_of(cluster, "n3") == "member"
        refused = raftmq(cluster, "remove", "n2", "--yes")
        assert refused.returncode == 1
        assert "majority" in refused.stderr
        assert "n3" in refused.stderr
        assert state_of(cluster, "n2") == "member"
        done(cluster, "remove", "n3", "--yes")  # removing the dead node is allowed
        wait_settled(cluster)
        assert state_of(cluster, "n3") == "removed"
