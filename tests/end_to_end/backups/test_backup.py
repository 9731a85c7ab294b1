"""Tests for backup under load and `kill -9`, restore, and recovery from a lost quorum."""

import json
import shutil
import subprocess
import sys
from pathlib import Path
from typing import Any

import pytest
from celery import Celery
from celery.exceptions import TimeoutError as CeleryTimeoutError

from broker.client import Client
from kombu_transport import schedules
from tests.end_to_end.storage.disks import restored, resume
from tests.end_to_end.traffic import Publisher, receive
from tests.support.cluster import Cluster, ClusterNode, eventually, python_environment
from tests.support.commands import raftmq

COUNT = 3000
PAGE = 1000

pytestmark = pytest.mark.slow


def filled(cluster: Cluster) -> None:
    with Client(cluster.url, timeout=30.0) as client:
        client.declare_queue("orders")
        for number in range(COUNT):
            client.publish_nowait(b"order %d" % number, routing_key="orders")
        client.flush()
        client.cache("prices").put("tea", 4)
    with Celery(broker=cluster.url, backend=cluster.url) as app:
        app.backend.store_result("task-7", {"paid": True}, "SUCCESS")
        schedules(app).set("report", "0 7 * * *", app.signature("shop.report", [17]))
        schedules(app).pause("report")


def orders(url: str) -> list[tuple[int, str]]:
    """Return the ID and body of each message in the queue "orders"."""
    found: list[tuple[int, str]] = []
    with Client(url, timeout=30.0) as client:
        after = None
        while True:
            page = client.browse("orders", limit=PAGE, after=after, preview=100)
            found += [(message.id, message.body) for message in page.messages]
            if (after := page.next) is None:
                return found


def assert_same(cluster: Cluster, before: list[tuple[int, str]]) -> None:
    assert orders(cluster.url) == before
    with Client(cluster.url, timeout=30.0) as client:
        assert client.cache("prices").get("tea") == 4
        client.lock("stock", ttl=10.0).acquire(20.0)  # free once the holder's `ttl` has expired
    with Celery(broker=cluster.url, backend=cluster.url) as app:
        assert app.AsyncResult("task-7").get(timeout=20.0) == {"paid": True}
        (entry,) = schedules(app).list()
        assert (entry.schedule, entry.args, entry.paused) == ("0 7 * * *", [17], True)


def decisions(node: ClusterNode) -> dict[str, dict[str, Any]]:
    """Return the records of a node's audit log, by action."""
    return {record["did"]: record for record in json.loads(node.http("/audit", 20.0)[1])}


def test_cluster_is_restored_from_backup_and_from_last_surviving_disk(tmp_path: Path) -> None:
    file, left = tmp_path / "shop.backup", tmp_path / "left.backup"
    with Cluster(tmp_path / "old") as old:
        old.wait_ready()
        filled(old)
        before = orders(old.url)
        assert len(before) == COUNT
        with Client(old.url) as holder, Publisher(old.url, "live") as publisher:
            holder.lock("stock", ttl=1.0).acquire()
            publisher.wait_more(10)
            sure = publisher.confirmed
            words = [sys.executable, "-m", "broker.cli", "backup", str(file), "--url", old.url]
            taking = subprocess.Popen(words, env=python_environment(), stderr=subprocess.PIPE)
            # The temporary file may already have been renamed to its final name.
            eventually(lambda: [*tmp_path.glob("*shop.backup*")], 60.0, "the backup to start")
            assert "back up cluster" in decisions(old.node("n1"))
            old.kill("n1")
            assert taking.wait(60) == 0, taking.stderr and taking.stderr.read()
            confirmed = publisher.confirmed
        old.wait_caught_up()
        for node in old.running:
            old.terminate(node)

    with restored(file, tmp_path / "one", 1) as one:
        explained = pytest.raises(CeleryTimeoutError, match="raftmq cluster resume")
        with Celery(broker=one.url, backend=one.url) as app, explained:
            app.send_task("shop.add").get(timeout=1)
        resume(one)
        assert_same(one, before)
        live = sorted(number for number, _ in receive(one.url, "live", sure))
        assert live == [*range(len(live))] and sure <= len(live) <= confirmed + 1
        assert decisions(one.nodes[0])["restore cluster"]["what"]["from_cluster"] == "test"

    for name in ("n1", "n2"):
        shutil.rmtree(old.node(name).data_dir)
    last = old.node("n3")
    recover = ("node", "recover", left, "--data-dir", last.data_dir)
    refused = raftmq(*recover, "--accept-loss", "shop", cwd=tmp_path)
    assert refused.returncode == 1 and "nothing was changed" in refused.stderr
    done = raftmq(*recover, "--accept-loss", "test", cwd=tmp_path, timeout_s=60.0)
    assert done.returncode == 0, done.stderr
    assert "may be lost" in done.stdout
    started = raftmq(*old.arguments(last)[3:], cwd=tmp_path)
    assert started.returncode == 1 and "must not be restarted" in started.stderr

    with restored(left, tmp_path / "three", 3) as three:
        resume(three)
        assert_same(three, before)
        record = decisions(three.node("n2"))["restore cluster"]
        assert "may be lost" in record["what"]["losses"]
