"""Tests that a slow disk is reported and that other nodes take over its node's work."""

import json
from contextlib import suppress
from pathlib import Path

import pytest

from broker.client import Client, Pending
from broker.errors import NO_SPACE_FOR, ConnectFailed, ResourceExhausted
from tests.end_to_end.storage.stalls import slow_down, stall, stalling_cluster, unstall
from tests.end_to_end.traffic import Publisher, assert_each_once, receive
from tests.support.cluster import ClusterNode, eventually
from tests.support.commands import raftmq
from tests.support.long_variants import long_case

SYNC_MS = 400
STALLED = "raftmq_disk_stalled_seconds"
STORE_BYTES = 48 << 20
BODY = bytes(128 << 10)


@pytest.mark.slow
def test_doctor_reports_slow_disk_and_no_other_cause(tmp_path: Path) -> None:
    with stalling_cluster(tmp_path) as cluster:
        cluster.wait_ready()
        slow = cluster.node("n2")
        with Publisher(cluster.url, "work") as traffic:
            traffic.wait_more(20)
            slow_down(slow, SYNC_MS)

            def is_found() -> bool:
                examined = raftmq("doctor", "--url", cluster.node("n1").address, cwd=tmp_path)
                assert "was not checked" not in examined.stdout
                return "Disk writes on node n2 take" in examined.stdout

            eventually(is_found, 60.0, "the slow disk to be found")

            def reported_ms() -> float:
                examined = raftmq("doctor", "--json", "--url", cluster.url, cwd=tmp_path)
                return json.loads(examined.stdout)["nodes"]["n2"]["disk_sync_ms"]

            # The first warning can come from a write in progress, before the median has risen.
            eventually(lambda: reported_ms() >= SYNC_MS, 60.0, "the full latency to be reported")


@pytest.mark.slow
def test_status_and_metrics_report_slow_and_stalled_disk(tmp_path: Path) -> None:
    with stalling_cluster(tmp_path) as cluster:
        cluster.wait_ready()
        asked, slow = cluster.node("n1"), cluster.node("n2")

        def status_output(node: ClusterNode = asked) -> str:
            return raftmq("status", "--url", node.address, cwd=tmp_path).stdout

        with Publisher(cluster.url, "work") as traffic:
            traffic.wait_more(20)
            slow_down(slow, SYNC_MS)
            eventually(
                lambda: "Disk writes on node n2 take" in status_output(), 30.0, "the slow disk"
            )
            assert slow.metric(STALLED) == 0
            stall(slow)
            try:
                text = "critical: A disk write on node n2 has been stalled"
                eventually(lambda: text in status_output(), 30.0, "the stalled disk")
                assert slow.metric(STALLED) >= 3 and asked.metric(STALLED) == 0
                assert status_output(slow).count("critical:") == 1
            finally:
                slow_down(slow, 0)
                unstall(slow)
            eventually(lambda: slow.metric(STALLED) == 0, 10.0, "the write to end")
            eventually(
                lambda: "critical:" not in status_output(), 30.0, "the other node to know it"
            )


@pytest.mark.slow
@pytest.mark.parametrize("nodes", [1, long_case(3)])
@pytest.mark.timing
def test_doctor_warns_only_if_disk_is_slower_than_typical_laptop_disk(
    tmp_path: Path, nodes: int
) -> None:
    with stalling_cluster(tmp_path, nodes) as cluster:
        cluster.wait_ready()
        for sync_ms, is_slow in ((55, False), (130, True)):
            for node in cluster.nodes:
                slow_down(node, sync_ms)
            examined = raftmq("doctor", "--json", "--url", cluster.url, cwd=tmp_path)
            seen = json.loads(examined.stdout)
            assert seen["nodes"]["n1"]["disk_sync_ms"] >= sync_ms
            names = {each["name"] for each in seen["findings"]}
            assert ("RaftMQDiskSlow" in names) is is_slow, seen


@pytest.mark.slow
@pytest.mark.timing
def test_clients_and_leadership_move_away_from_slow_node(tmp_path: Path) -> None:
    with stalling_cluster(tmp_path) as cluster:
        cluster.wait_ready()
        with Publisher(cluster.url, "work") as traffic:
            traffic.wait_more(20)
            slow = cluster.leader_of_queue("work")
            with Client(cluster.url_of(slow)) as client:
                client.publish(b"", routing_key="work")
                slow_down(slow, SYNC_MS)
                eventually(lambda: client.node != slow.id, 10.0, "the client to move")
            assert cluster.leader_of_queue("work") is not slow
            traffic.wait_more(200, timeout_s=200 * SYNC_MS / 4000)
        assert "so the node is transferring leadership of its shards" in slow.log()
        assert slow.metric("raftmq_thread_commits_total") > 0


@pytest.mark.long
def test_client_connects_when_all_disks_take_seconds_per_write(tmp_path: Path) -> None:
    with stalling_cluster(tmp_path, RAFTMQ_WRITE_THREAD_US="0") as cluster:
        cluster.wait_ready()
        with Client(cluster.url, timeout=30.0) as first:
            first.declare_queue("work")
            try:
                for node in cluster.nodes:
                    slow_down(node, 2500)
                for _ in range(3):
                    first.publish(b"", routing_key="work")
                with pytest.raises(ConnectFailed, match=r"disk writes are taking .* s"):
                    Client(cluster.url, connect_timeout=2.0).open()
                with Client(cluster.url, connect_timeout=15.0) as late:
                    assert late.is_linked
            finally:
                for node in cluster.nodes:
                    slow_down(node, 0)


@pytest.mark.slow
def test_node_responds_during_disk_stall_and_then_exits_cleanly(tmp_path: Path) -> None:
    with stalling_cluster(tmp_path) as cluster:
        cluster.wait_ready()
        with Publisher(cluster.url, "work") as traffic:
            traffic.wait_more(20)
            hanging = cluster.leader_of_queue("work")
            before = hanging.metric("raftmq_thread_commits_total")
            slow_down(hanging, SYNC_MS)
            eventually(  # confirms do not show this, because the other nodes form a quorum
                lambda: hanging.metric("raftmq_thread_commits_total") > before,
                20.0,
                "a thread to wait for the writes",
            )
            stall(hanging)
            eventually(
                lambda: "has been stalled" in cluster.status(hanging).reason,
                20.0,
                "the node to name its disk",
            )
            traffic.wait_more(50)
            assert hanging.process is not None
            hanging.process.terminate()
            eventually(lambda: "is stopping" in hanging.log(), 10.0, "the signal to be heard")
            slow_down(hanging, 0)
            unstall(hanging)
            assert hanging.process.wait(20) == 0
            cluster.restart(hanging)
            cluster.wait_ready()
            traffic.wait_more(50)
        cluster.wait_caught_up()
        assert_each_once(receive(cluster.url, "work", traffic.confirmed), traffic.confirmed)


@pytest.mark.slow
def test_node_exits_on_sigterm_while_write_hangs(tmp_path: Path) -> None:
    with stalling_cluster(tmp_path, 1, RAFTMQ_WRITE_THREAD_US="0") as cluster:
        cluster.wait_ready()
        (node,) = cluster.nodes
        with Client(cluster.url) as client:
            client.declare_queue("work")
            client.publish(b"confirmed", routing_key="work")
            stall(node)
            waiting = client.publish_nowait(b"not yet", "", "work")

            def write_ms() -> float:
                return json.loads(node.http("/cluster/nodes")[1])["nodes"][node.id]["write_ms"]

            eventually(lambda: write_ms() >= 1000, 20.0, "the write to hang")
            assert node.process is not None
            node.process.terminate()
            assert node.process.wait(20) == 1
            assert "a disk write still in progress; none of the data" in node.log()
            unstall(node)
            cluster.restart(node)
            waiting.wait(30)
            assert cluster.queue("work").ready == 2


@pytest.mark.slow
def test_single_node_does_not_exceed_capacity_during_stalled_write(tmp_path: Path) -> None:
    settings = {"RAFTMQ_STORE_BYTES_MAX": str(STORE_BYTES), "RAFTMQ_WRITE_THREAD_US": "0"}
    with stalling_cluster(tmp_path, 1, **settings) as cluster:
        cluster.wait_ready()
        (node,) = cluster.nodes
        with Client(cluster.url) as client:
            client.declare_queue("work")
            stall(node)
            sent: list[Pending] = []

            def is_refused() -> bool:
                sent.extend(client.publish_nowait(BODY, "", "work") for _ in range(4))
                return NO_SPACE_FOR in node.log() or len(sent) * len(BODY) > STORE_BYTES

            eventually(is_refused, 20.0, "the node to refuse messages")
            sent += [client.publish_nowait(BODY, "", "work") for _ in range(40)]
            unstall(node)
            confirmed = 0
            for each in sent:
                with suppress(ResourceExhausted):
                    each.wait(20)
                    confirmed += 1
            assert node.running and 0 < confirmed == cluster.queue("work").ready
