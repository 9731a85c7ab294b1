"""Tests that increasing the chart's `nodes` value adds a node, as in docs/operations/cluster.md.

Every node then gets a longer RAFTMQ_CLUSTER_NODES: the new node immediately, and the others in a
rolling restart.
"""

import subprocess
import sys
from pathlib import Path

import pytest

from tests.end_to_end.cluster.members import done, wait_settled
from tests.support.cluster import Cluster, eventually, python_environment

pytestmark = pytest.mark.slow


def raftmq(cluster: Cluster, *words: str) -> str:
    ran = subprocess.run(
        [sys.executable, "-m", "broker.cli", *words, "--url", cluster.nodes[0].http_url],
        env=python_environment(),
        capture_output=True,
        text=True,
        timeout=120,
        check=False,
    )
    assert ran.returncode == 0, ran.stdout + ran.stderr
    return ran.stdout


def test_node_can_be_added_by_extending_cluster_nodes_list(tmp_path: Path) -> None:
    with Cluster(tmp_path) as cluster:
        cluster.wait_ready()
        wait_settled(cluster)
        new = cluster.join("n4")
        cluster.founders.append(new)  # nodes started from now on list it
        raftmq(cluster, "cluster", "add", "n4", f"127.0.0.1:{new.peer_port}")
        cluster.start()
        for node in ("n3", "n2", "n1"):
            assert cluster.terminate(node) == 0
            cluster.restart(node)
            cluster.wait_ready(nodes=[cluster.node(node)])
        cluster.wait_ready()
        done(cluster, "promote", "n4")  # rejected while n4 lags behind in shard 0
        eventually(
            lambda: raftmq(cluster, "cluster", "members").count("member  yes") == 4, 60, "4 members"
        )
