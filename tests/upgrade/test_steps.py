"""Tests step IDs during and after an upgrade from 0.4.0."""

import pytest

from broker.client import Client
from broker.wire.resends import RESEND
from tests.support.cluster import READY_S, eventually
from tests.upgrade.earlier import V0_4, MixedVersionCluster, check_out
from tests.upgrade.rolling import finalize, replace

pytestmark = [pytest.mark.slow, pytest.mark.timeout(600)]


def test_step_is_queued_once_throughout_a_held_upgrade(tmp_path):
    code = check_out(tmp_path / "earlier", V0_4)
    settings = {"RAFTMQ_AUDIT_MS": "100", "RAFTMQ_REPLAY_COMMANDS_MAX": "4"}
    cluster = MixedVersionCluster(tmp_path / "cluster", code, shards=2, **settings)

    def count_after(*steps: int, step_ms: int = 600_000) -> int:
        for node in cluster.nodes:
            with Client(f"raftmq://{node.address}") as client:
                client.declare_queue("q")
                for step in steps:
                    client.publish(b"", "", "q", options={"key": 1, RESEND: [[], step, step_ms]})
        return cluster.queue("q").ready

    def is_audited() -> bool:
        assert count_after(1, 2) == 2
        return cluster.node("n1").metric("raftmq_audits_total") >= 10

    with cluster:
        cluster.wait_ready()
        finalize(cluster, tmp_path)
        assert count_after(1) == 1
        cluster.settings["RAFTMQ_HOLD_UPGRADES"] = "true"
        replace(cluster, "n1", kill=True)
        eventually(is_audited, READY_S, "the audits")
        assert not any(node.metric("raftmq_audits_different_total") for node in cluster.nodes)
        for id in ("n2", "n3"):
            replace(cluster, id, kill=False)
        assert count_after(1, 2, 3) == 3
        assert count_after(4, step_ms=0) == 6  # the old index uses the publisher's window
        finalize(cluster, tmp_path)
        assert count_after(1, 2, 3) == 6

        def has_new_index() -> bool:
            return count_after(4, step_ms=0) == count_after(4, step_ms=0)

        eventually(has_new_index, READY_S, "the queue's shard to follow")
        ready = cluster.queue("q").ready
        for node in cluster.nodes:
            cluster.kill(node)
        for node in cluster.nodes:
            cluster.restart(node)
        cluster.wait_ready()
        assert count_after(1, 2, 3, 4) == ready
