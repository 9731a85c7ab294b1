"""Tests that a node detects a corrupted data file, reports it and never serves the data."""

import json
import re
import subprocess
import sys
from pathlib import Path
from typing import Any

import pytest
from kombu import Connection

from tests.end_to_end.cluster.members import is_settled
from tests.end_to_end.storage.disks import damage_the_state, flip_a_bit
from tests.end_to_end.storage.rebuilds import wait_rebuilt
from tests.end_to_end.traffic import queue_named, receive
from tests.support.cluster import NODES, ROOT, Cluster, ClusterNode, eventually, python_environment

pytestmark = pytest.mark.slow

MANUAL = {"RAFTMQ_NO_AUTO_REPAIR": "1"}
COUNT = 60
BODY_BYTES = 20_000
DAMAGED = 5  # old enough not to be in any node's memory


def body(number: int) -> str:
    return f"<{number:05}>".ljust(BODY_BYTES, "x")


def publish_all(cluster: Cluster) -> None:
    queue = queue_named("work")
    with Connection(cluster.url) as connection, connection.Producer() as producer:
        for number in range(COUNT):
            producer.publish(
                body(number), exchange=queue.exchange, routing_key=queue.name, declare=[queue]
            )


def test_corrupt_entry_is_never_served_and_its_node_is_rebuilt(tmp_path: Path) -> None:
    # With a minimal cache, every body is read from disk.
    settings = {"RAFTMQ_CACHE_BYTES_MAX": "1", "RAFTMQ_SCRUB_BYTES_PER_S": "0"}
    with Cluster(tmp_path, settings=settings) as cluster:
        cluster.wait_ready()
        publish_all(cluster)
        # Only the leader reads the entry, so the shard must not move to its preferred leader later.
        eventually(lambda: is_settled(cluster), 30, "the leaders to be where they stay")
        cluster.wait_caught_up()
        damaged = cluster.leader_of_queue("work")
        shard = cluster.queue("work").shard
        flip_a_bit(damaged, body(DAMAGED)[:7].encode())
        received = receive(cluster.url, "work", COUNT)
        assert sorted(text for text, _ in received) == [body(number) for number in range(COUNT)]
        wait_rebuilt(cluster, damaged)
        reason = rf"entry \d+ of group {shard} in .* is damaged: its checksum"
        assert re.search(reason, damaged.log())


def test_scrub_finds_corruption_without_stopping_node(tmp_path: Path) -> None:
    settings = MANUAL | {"RAFTMQ_SCRUB_PASS_MS": "100", "RAFTMQ_CACHE_BYTES_MAX": "1"}
    with Cluster(tmp_path, settings=settings) as cluster:
        cluster.wait_ready()
        publish_all(cluster)
        cluster.wait_caught_up()
        node = cluster.node("n2")
        shard = cluster.queue("work").shard
        flip_a_bit(node, body(DAMAGED)[:7].encode())
        name = "raftmq_damaged_records_total"
        eventually(lambda: node.metric(name) == 1, 15, "the damage to be found")
        passes = node.metric("raftmq_scrub_passes_total")
        eventually(lambda: node.metric("raftmq_scrub_passes_total") > passes + 1, 15, "more passes")
        assert node.metric(name) == 1
        assert re.search(rf"entry \d+ of group {shard} .*raftmq node repair", node.log())
        assert len(cluster.running) == 3
        assert [other.metric(name) for other in cluster.nodes if other is not node] == [0, 0]


def node_command(*words: str) -> subprocess.CompletedProcess[str]:
    """Run `raftmq node ...` and wait for it to exit."""
    return NODES.run(
        [sys.executable, "-m", "broker.cli", "node", *words],
        cwd=ROOT,
        env=python_environment(),
        timeout=60,
    )


def verify(node: ClusterNode) -> tuple[int, dict[str, Any]]:
    """Run `raftmq node verify` and return its exit code and JSON output."""
    done = node_command("verify", "--data-dir", str(node.data_dir), "--json")
    return done.returncode, json.loads(done.stdout) if done.stdout else {}


def test_verify_reports_corrupt_entry_of_stopped_node(tmp_path: Path) -> None:
    with Cluster(tmp_path) as cluster:
        cluster.wait_ready()
        publish_all(cluster)
        cluster.wait_caught_up()
        node = cluster.node("n2")
        shard = cluster.queue("work").shard
        running = node_command("verify", "--data-dir", str(node.data_dir))
        assert running.returncode == 2 and "locked by another process" in running.stderr
        cluster.terminate(node)
        code, report = verify(node)
        assert (code, report["damages"]) == (0, [])
        assert report["node"] == "n2" and report["records"] > COUNT

        flip_a_bit(node, body(DAMAGED)[:7].encode())
        code, report = verify(node)
        assert code == 1
        (damage,) = report["damages"]
        assert (damage["database"], damage["group"]) == ("log", shard)
        assert "checksum" in damage["wrong"]
        text = node_command("verify", "--data-dir", str(node.data_dir))
        assert text.returncode == 1
        assert f"entry {damage['number']} of group {shard}" in text.stdout
        assert "raftmq node repair" in text.stdout


def repair(cluster: Cluster, node: ClusterNode) -> subprocess.CompletedProcess[str]:
    """Run `raftmq node repair` with the node's options."""
    words = cluster.arguments(node)
    return node_command("repair", *words[words.index("node") + 1 :])


def lead(cluster: Cluster, node: ClusterNode, queue: str) -> None:
    """Restart the current leader repeatedly until `node` leads the queue's shard."""
    for _ in range(10):
        leader = cluster.leader_of_queue(queue)
        if leader is node:
            return
        cluster.terminate(leader)
        cluster.wait_ready()
        if cluster.leader_of_queue(queue) is node:
            cluster.restart(leader)
            cluster.wait_ready()
            return
        cluster.restart(leader)
        cluster.wait_ready()
    raise AssertionError(f"{node.id} did not come to lead {queue}")


def test_corrupt_node_is_repaired_from_peers_and_serves_again(tmp_path: Path) -> None:
    with Cluster(tmp_path, settings={"RAFTMQ_CACHE_BYTES_MAX": "1"}) as cluster:
        cluster.wait_ready()
        publish_all(cluster)
        cluster.wait_caught_up()
        node = cluster.node("n2")
        shard = cluster.queue("work").shard
        running = repair(cluster, node)
        assert running.returncode == 2 and "locked by another process" in running.stderr

        cluster.terminate(node)
        healthy = repair(cluster, node)
        assert (healthy.returncode, "none of them damaged" in healthy.stdout) == (0, True)
        # Corrupt two adjacent entries, so that neither can verify the other, and an isolated one.
        for number in (DAMAGED, DAMAGED + 1, DAMAGED + 20):
            flip_a_bit(node, body(number)[:7].encode())
        code, report = verify(node)
        indices = [damage["number"] for damage in report["damages"]]
        assert code == 1 and len(indices) == 3

        # If no peer responds, the command changes nothing and explains what to do.
        others = [other for other in cluster.nodes if other is not node]
        for other in others:
            cluster.pause(other)
        alone = repair(cluster, node)
        for other in others:
            cluster.resume(other)
        assert alone.returncode == 1
        assert "is not responding" in alone.stdout and "run this command again" in alone.stdout
        assert verify(node)[1]["damages"] == report["damages"]

        cluster.wait_ready(nodes=others)
        healed = repair(cluster, node)
        assert healed.returncode == 0, healed.stdout + healed.stderr
        first, second, third = indices
        assert f"entries {first} to {second} of group {shard}: repaired with" in healed.stdout
        assert f"entry {third} of group {shard}: repaired with" in healed.stdout
        assert verify(node) == (0, {**report, "damages": [], "text": []})

        cluster.restart(node)
        cluster.wait_ready()
        lead(cluster, node, "work")
        received = receive(cluster.url, "work", COUNT)
        assert sorted(text for text, _ in received) == [body(number) for number in range(COUNT)]
        assert node.running


def test_repair_reports_unverifiable_record_and_leaves_it_unchanged(tmp_path: Path) -> None:
    """No neighboring record can verify a peer's copy of a group's state."""
    with Cluster(tmp_path, settings=MANUAL) as cluster:
        cluster.wait_ready()
        publish_all(cluster)
        node = cluster.node("n2")
        cluster.terminate(node)
        shard = cluster.queue("work").shard
        damage_the_state(node, shard)
        code, report = verify(node)
        assert code == 1
        assert [(d["database"], d["group"]) for d in report["damages"]] == [("state", shard)]
        before = (node.data_dir / "data.mdb").read_bytes()
        refused = repair(cluster, node)
        assert refused.returncode == 1
        assert (
            f"the state of group {shard}: not repaired: this record cannot be copied"
            in refused.stdout
        )
        assert "raftmq node rebuild" in refused.stdout
        assert (node.data_dir / "data.mdb").read_bytes() == before
        cluster.restart(node)
        eventually(lambda: not node.running, 15, "the damaged node to refuse to start")
        assert node.process is not None
        assert node.process.returncode == 1
        assert f"the state of group {shard}" in node.log().splitlines()[-1]
        assert len(cluster.running) == 2
