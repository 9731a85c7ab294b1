"""A node on a real file system whose disk fills a second time, with or without a snapshot."""

import os
import subprocess
from contextlib import suppress

import pytest

from broker.client import Client
from broker.errors import StorageFull
from raftmq import Delivery
from tests.support.cluster import Cluster, eventually
from tests.support.commands import raftmq
from tests.support.loop_disk import loop_disk

pytestmark = pytest.mark.long

DISK_BYTES = 500 << 20
BODY_BYTES, BATCH = 20_000, 20
SETTINGS = {"RAFTMQ_STORE_BYTES_MAX": str(2 * DISK_BYTES)}
SNAPSHOTS = {
    "btrfs": "btrfs subvolume snapshot -r . snapshot",
    "xfs": "cp --reflink=always data/data.mdb copy",
}


def fill(url, bytes_max=DISK_BYTES):
    """Publish until the node rejects a message, and return the number of confirmed ones."""
    count = 0
    with suppress(StorageFull), Client(url, timeout=60) as client:
        client.declare_queue("work")
        while count * BODY_BYTES < bytes_max:
            for _ in range(BATCH):
                client.publish_nowait(os.urandom(BODY_BYTES), "", "work")
            client.flush()
            count += BATCH
    return count


def drain(url):
    count = 0
    with Client(url, timeout=60) as client:
        channel = client.channel()
        channel.set_prefetch(100)
        channel.consume("work")
        while isinstance(delivery := client.next_event(timeout=3), Delivery):
            delivery.ack()
            count += 1
    return count


def wait_until_pages_are_free(node):
    eventually(lambda: node.metric("raftmq_store_free_ratio") > 0.92, 60, "the sweep")


@pytest.mark.parametrize("kind", SNAPSHOTS)
def test_node_rejects_publishes_in_time_after_snapshot(tmp_path, kind):
    with (
        loop_disk(tmp_path / "n1", kind, DISK_BYTES) as disk,
        Cluster(tmp_path, 1, settings=SETTINGS) as cluster,
    ):
        cluster.wait_ready()
        assert fill(cluster.url, DISK_BYTES // 2) <= drain(cluster.url)
        wait_until_pages_are_free(cluster.node("n1"))
        subprocess.run(SNAPSHOTS[kind].split(), cwd=disk, check=True)
        assert 0 < fill(cluster.url) <= drain(cluster.url)
        assert cluster.node("n1").running
        cluster.kill("n1")
        cluster.restart("n1")
        cluster.wait_ready()


@pytest.mark.parametrize("kind", ["ext4", "xfs"])
def test_full_disk_without_snapshot_is_reused(tmp_path, kind):
    with (
        loop_disk(tmp_path / "n1", kind, DISK_BYTES),
        Cluster(tmp_path, 1, settings=SETTINGS) as cluster,
    ):
        cluster.wait_ready()
        counts = []
        for _ in range(3):
            counts.append(fill(cluster.url))
            assert drain(cluster.url) >= counts[-1]
            wait_until_pages_are_free(cluster.node("n1"))
        print(counts)
        assert min(counts) > 0.7 * counts[0]


def test_compaction_frees_a_btrfs_disk_that_overwrites_have_filled(tmp_path):
    """btrfs keeps a whole extent until all of it is overwritten, so each backlog costs space."""
    with (
        loop_disk(tmp_path / "n1", "btrfs", DISK_BYTES) as disk,
        Cluster(tmp_path, 1, settings=SETTINGS) as cluster,
    ):
        cluster.wait_ready()
        node, counts = cluster.node("n1"), []
        for _ in range(4):
            counts.append(fill(cluster.url))
            assert drain(cluster.url) >= counts[-1]
            wait_until_pages_are_free(node)
        assert counts[1] > 0.7 * counts[0]
        cluster.kill(node)
        done = raftmq("node", "compact", "--data-dir", str(node.data_dir), cwd=tmp_path)
        assert done.returncode == 0, done.stderr
        subprocess.run(["btrfs", "filesystem", "sync", disk], check=True)
        cluster.restart(node)
        cluster.wait_ready()
        assert fill(cluster.url) > 0.7 * counts[0]
