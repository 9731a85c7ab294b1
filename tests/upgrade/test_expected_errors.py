"""Tests expected errors with the nodes and clients of 0.2.0, which lack that state."""

import sys

import pytest

from broker.client import Client, Content, TaskFilter
from broker.protocol import encode_content
from broker.wire.task_ends import RETRIABLE, EndState, KeptMessage, TaskEnd
from tests.support.cluster import READY_S, eventually
from tests.upgrade.earlier import V0_2, MixedVersionCluster, NoHistory, check_out
from tests.upgrade.rolling import replace

pytestmark = [pytest.mark.slow, pytest.mark.timeout(300)]


def record(client, id):
    """Report an expected error, and return the state under which it was recorded."""
    content = Content({}, {"task": "reserve", "id": id}, b"[[], {}, {}]")
    kept = KeptMessage("", "q", 0, encode_content(content))
    client.tasks.record("q", TaskEnd("reserve", id, EndState.EXPECTED, error="SoldOut", kept=kept))
    return next(client.tasks.runs(TaskFilter(task_id=id, states=RETRIABLE))).state


def test_expected_error_is_failure_for_older_nodes_and_clients(tmp_path):
    try:
        code = check_out(tmp_path / "earlier", V0_2)
    except NoHistory as why:
        pytest.skip(str(why))
    cluster = MixedVersionCluster(tmp_path / "cluster", code, shards=2, RAFTMQ_AUDIT_MS="100")
    with cluster:
        cluster.wait_ready()
        for id in ("n2", "n3"):
            replace(cluster, id, kill=False)
        for node in cluster.nodes:
            with Client(cluster.url_of(node.id)) as client:
                client.declare_queue("q")
                assert record(client, node.id) == "failure"
                assert not list(client.tasks.runs(TaskFilter(states=(EndState.EXPECTED,))))
        assert not any(node.metric("raftmq_audits_different_total") for node in cluster.nodes)

        replace(cluster, "n1", kill=False)
        with Client(cluster.url) as client:
            eventually(lambda: record(client, "cart") == "expected", READY_S, "the new state")
        for words in ("task list", "task stats", "task retry cart", "task erase SoldOut --yes"):
            command = [sys.executable, "-m", "broker.cli", *words.split(), "--url", cluster.url]
            with (log := tmp_path / "output").open("wb") as output:
                assert cluster.run_earlier(command, tmp_path, output).wait(60) == 0, log.read_text()
        with Client(cluster.url) as client:
            assert not list(client.tasks.runs())
            assert len(client.browse("q").messages) == 1
