"""Tests that `raftmq cluster drain` moves clients and their exclusive queues."""

import subprocess
import time
from pathlib import Path

import pytest

from broker.client import Client
from tests.support.cluster import Cluster, eventually
from tests.support.commands import raftmq

pytestmark = pytest.mark.slow


def test_clients_of_drained_node_move_to_another_node(cluster: Cluster, tmp_path: Path) -> None:
    own, other = cluster.nodes[:2]
    with Client(f"raftmq://{own.address}//") as client:
        assert client.open().node == own.id
        client.declare_queue("mine", exclusive=True)

        def ask(*words: str) -> subprocess.CompletedProcess[str]:
            return raftmq("cluster", *words, cwd=tmp_path, RAFTMQ_HTTP_URL=other.http_url)

        client.publish(b"early", routing_key="mine")
        assert "nothing was changed" in ask("drain", own.id, "--dry-run").stdout
        assert ask("drain", own.id).returncode == 2  # no terminal to ask for confirmation
        assert client.node == own.id
        done = ask("drain", own.id, "--yes")
        assert (done.returncode, done.stderr) == (0, "")
        time.sleep(3)  # more than two heartbeats, which is how the node redirects clients
        assert client.node == own.id, "it would lose its message"
        client.purge_queue("mine")
        eventually(lambda: client.node != own.id, 20, "the client has moved")
        client.publish(b"later", routing_key="mine")
        eventually(lambda: client.declare_queue("mine", passive=True).messages == 1, 10, "it came")
        assert "drained" in ask("members").stdout
