"""Tests that one node without space does not affect a Celery load, and recovers by itself."""

import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from broker.client import Client
from broker.core.cluster.standing_aside import REBUILD_AFTER_MS
from broker.errors import StorageFull
from tests.end_to_end.celery_load import celery_load
from tests.end_to_end.storage.disks import damage_the_state, fill_disk, small
from tests.end_to_end.storage.rebuilds import wait_logged, wait_rebuilt
from tests.support.certificates import PASSWORD, Authority, secured_by
from tests.support.cluster import READY_S, Cluster, ClusterNode, eventually
from tests.support.commands import raftmq
from tests.support.lost_disk import empty

pytestmark = pytest.mark.slow

DISK_BYTES = 100 << 20
LEFT_BYTES = 8 << 20  # less than the reserve, which is a tenth of the disk
BODY = bytes(256 << 10)
OVERSIZED = int(1.4 * DISK_BYTES / len(BODY))  # messages
RESULT = bytes(10_000)
REBUILD_S = 120.0


@pytest.fixture
def disk(tmp_path: Path) -> Iterator[Path]:
    yield from small(tmp_path / "n3" / "data", DISK_BYTES)


@contextmanager
def running(folder: Path, kind: str = "plain") -> Iterator[tuple[Cluster, str]]:
    """Yield a cluster and its URL. No write of n3 may fail."""
    cluster = Cluster(folder)
    url = cluster.url
    if kind == "tls":
        trust = Authority(folder / "ca").issue("node", "127.0.0.1", "localhost")
        cluster.settings.update(secured_by(trust))
        url = url.replace("raftmq://", f"raftmqs://admin:{PASSWORD}@") + f"?ca={trust.ca}"
    with cluster:
        cluster.wait_ready()
        yield cluster, url
        assert "will start again" not in cluster.node("n3").log()


def wait_aside(node: ClusterNode) -> None:
    def is_aside() -> bool:
        return node.http("/ready")[0] == 503 and node.metric("raftmq_standing_aside") == 1

    eventually(is_aside, READY_S, f"{node.id} to stand aside")


@pytest.mark.parametrize("kind", ["tls", pytest.param("plain", marks=pytest.mark.long)])
def test_full_node_stands_aside_and_resumes(tmp_path: Path, disk: Path, kind: str) -> None:
    keys = [f"result-{number}" for number in range(200)]
    with (
        running(tmp_path, kind) as (cluster, url),
        celery_load(url, tmp_path) as load,
        Client(url) as client,
    ):
        node = cluster.node("n3")
        for key in keys:
            client.results.put(key, RESULT, ttl=3600)
        other = fill_disk(disk, LEFT_BYTES)
        wait_aside(node)
        load.wait_more(50)  # longer than the interval between evictions

        status = raftmq("status", "--url", url, cwd=tmp_path).stdout
        assert "critical: Node n3 stands aside because its disk is nearly full" in status
        assert "rejected" not in status
        assert "node compact" not in status  # compaction needs free space
        checked = raftmq("cluster", "check-stop", "n1", "--url", url, cwd=tmp_path)
        assert checked.returncode == 1 and "n3" in checked.stdout + checked.stderr

        other.unlink()
        wait_rebuilt(cluster, node, incarnation=0)
        assert [key for key in keys if client.results.get(key) != RESULT] == []
        assert "WARNING raftmq.node: node n3 stands aside" in node.log()
        assert "has no room" not in node.log()


@pytest.mark.long
@pytest.mark.usefixtures("disk")
@pytest.mark.parametrize(("kind", "is_away"), [("tls", False), ("plain", True)])
def test_node_is_rebuilt_once_oversized_backlog_is_purged(
    tmp_path: Path, kind: str, is_away: bool
) -> None:
    with (
        running(tmp_path, kind) as (cluster, url),
        celery_load(url, tmp_path) as load,
        Client(url) as client,
    ):
        node = cluster.node("n3")
        client.declare_queue("large")
        if is_away:
            cluster.terminate(node)
        for _ in range(OVERSIZED):
            client.publish(BODY, "", "large")
        if is_away:
            cluster.restart(node)
        wait_aside(node)
        load.wait_more()
        assert client.purge_queue("large") == OVERSIZED
        wait_rebuilt(cluster, node, timeout_s=REBUILD_S)


@pytest.mark.long
def test_rebuild_that_does_not_fit_is_repeated_after_purge(tmp_path: Path, disk: Path) -> None:
    with running(tmp_path) as (cluster, url), Client(url) as client:
        node = cluster.node("n3")
        client.declare_queue("large")
        cluster.terminate(node)
        for _ in range(OVERSIZED):
            client.publish(BODY, "", "large")
        damage_the_state(node, 0)
        cluster.settings["RAFTMQ_SPARE_BYTES"] = str(DISK_BYTES // 10)
        cluster.restart(node)
        wait_logged(node, "keeping the previous data")
        wait_aside(node)
        assert not (disk / "replaced").exists()
        client.purge_queue("large")
        wait_rebuilt(cluster, node, incarnation=2, timeout_s=REBUILD_S)


@pytest.mark.long
@pytest.mark.timeout(600)
def test_rebuild_is_not_repeated_while_small_messages_do_not_fit(
    tmp_path: Path, disk: Path
) -> None:
    """The messages amount to 40% of the disk, but a new replica needs a page for each."""
    with running(tmp_path) as (cluster, url), Client(url, timeout=REBUILD_S) as client:
        node = cluster.node("n3")
        client.declare_queue("small")
        cluster.terminate(node)
        for _ in range(28_000):
            client.publish_nowait(bytes(1500), "", "small")
        for _ in range(OVERSIZED):  # compacts the log
            client.publish(BODY, "", "small", options={"ttl_ms": 0})
        client.flush()
        empty(node)
        cluster.restart(node)
        wait_logged(node, "stands aside")
        time.sleep(4 * REBUILD_AFTER_MS / 1000)
        assert node.log().count("is being rebuilt") == 1
        client.purge_queue("small")
        wait_rebuilt(cluster, node, incarnation=2, timeout_s=REBUILD_S)


@pytest.mark.long
def test_full_node_returns_when_majority_needs_it(tmp_path: Path, disk: Path) -> None:
    with running(tmp_path) as (cluster, _), Client(cluster.url_of("n1")) as client:
        client.declare_queue("work")
        fill_disk(disk, LEFT_BYTES)
        wait_aside(cluster.node("n3"))
        client.publish(BODY, "", "work")
        cluster.kill("n2")
        cluster.wait_ready()
        with pytest.raises(StorageFull, match="node n3"):
            client.publish(BODY, "", "work")
        assert client.purge_queue("work") == 1
        cluster.restart("n2")
        wait_aside(cluster.node("n3"))
        client.publish(BODY, "", "work")


@pytest.mark.long
def test_node_without_memory_stands_aside(tmp_path: Path) -> None:
    with running(tmp_path) as (cluster, url), celery_load(url, tmp_path) as load:
        node = cluster.node("n3")
        cluster.terminate(node)
        cluster.settings["RAFTMQ_MEMORY_BYTES_MAX"] = str(48 << 20)
        cluster.restart(node)
        wait_logged(node, "stands aside because its memory")
        load.wait_more(50)
        wait_aside(node)
