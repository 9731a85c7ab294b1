"""Tests for the pause after a restore, and for the report of what is waiting."""

from pathlib import Path

import pytest
from click.testing import CliRunner

from broker import protocol as p
from broker.backup.backlog import ROWS_MAX
from broker.cli.commands.restore import restore
from broker.core.metadata.machine import MetadataMachine
from broker.errors import Refused
from broker.server.joining import stored_owner
from broker.server.offline_replay import replay_committed
from broker.wire import commands as c
from broker.wire.queues import Ending
from broker.wire.settings import QueueSettings
from tests.broker.backup.support import restore_cluster, take_backup
from tests.broker.services.history.task_cluster import HOUR_MS, Worker
from tests.broker.services.queues.clusters import RemovalCluster
from tests.end_to_end.storage.disks import open_store

ID = "0123456789abcdef"
UUID = "3f2a1c00-52f4-4c1b-8d3e-7f60a94be215"


@pytest.fixture
def file(tmp_path: Path) -> Path:
    return tmp_path / "shop.backup"


def replace_cluster(shop: RemovalCluster, file: Path) -> None:
    take_backup(shop.cluster, file)
    shop.cluster = restore_cluster(file, paused=True)
    shop.ann = shop.cluster.worker(queues=())


def run_restore(shop: RemovalCluster, file: Path, directory: str, *words: str):
    shards = str(shop.cluster.configs["n1"].shards)
    options = ["--shards", shards, "--data-dir", str(file.parent / directory)]
    return CliRunner().invoke(restore, [str(file), *options, *words], env={"RAFTMQ_ENV_FILE": ""})


def consumer_of_one_message(shop: RemovalCluster, name: str, vhost="/", **flags) -> Worker:
    party = shop.cluster.worker(queues=(), vhost=vhost)
    party.call(lambda seq: p.DeclareQueue(seq, name, **flags))
    party.call(lambda seq: p.Consume(seq, 1, name, 10))
    party.call(lambda seq: p.Publish(seq, "", name, False, 0, None, b""))
    shop.cluster.run(2)
    return party


def test_messages_and_finalizations_wait_for_resume(file) -> None:
    shop = RemovalCluster()
    first = shop.consumer(window=1)
    shop.send("lost")
    shop.got(first, c.Outcome.BEGUN)
    shop.send("reserved", "ready", "finished")
    replace_cluster(shop, file)
    worker = shop.consumer()
    shop.ask(p.RevokeTasks, (p.task_key("finished"),))
    shop.ask(p.PauseQueue, "q", False)
    with pytest.raises(Refused, match="must not be empty"):
        shop.ask(p.PauseTask, "", False)
    assert shop.bodies() == 4 and not shop.ask(p.Inspect, "paused_tasks")
    assert shop.got(worker) == [] and shop.ask(p.FetchMessage, "q") is None
    shop.ask(p.ResumeDelivery)
    endings = {id: ending for id, ending, _ in shop.got(worker)}
    assert endings == {"lost": Ending.LOST, "finished": Ending.WITHDRAWN, "reserved": 0, "ready": 0}


def test_pause_covers_new_queues_except_control_and_reply_queues(file) -> None:
    shop = RemovalCluster()
    replace_cluster(shop, file)
    for name, flags in {
        "w1@web1.celery.pidbox": {},
        f"{UUID}.reply.celery.pidbox": {"durable": False, "auto_delete": True},
        f"celeryev.{UUID}": {},
        UUID: {"auto_delete": True},
        "own": {"exclusive": True},
    }.items():
        assert consumer_of_one_message(shop, name, **flags).deliveries(), name
    waiting = [
        consumer_of_one_message(shop, UUID, vhost="other"),
        consumer_of_one_message(shop, f"bcast.{UUID}", auto_delete=True),
        consumer_of_one_message(shop, "transient", durable=False, auto_delete=True),
    ]
    assert not any(each.deliveries() for each in waiting)
    shop.ask(p.ResumeDelivery)
    shop.cluster.run(6)
    assert all(each.deliveries() for each in waiting)


@pytest.mark.parametrize(
    ("pause", "resume"),
    [
        ((p.PauseQueue, "q"), (p.PauseQueue, "q", False)),
        ((p.PauseTask, "shop.pay"), (p.PauseTask, "shop.pay", False)),
        ((p.SetPolicy, "all", ".*", "queues", 0, {"paused": True}), (p.DeletePolicy, "all")),
    ],
)
def test_earlier_pause_outlasts_resume(file, pause, resume) -> None:
    shop = RemovalCluster()
    shop.send("a")
    shop.ask(*pause)
    replace_cluster(shop, file)
    worker = shop.consumer()
    shop.ask(p.ResumeDelivery)
    assert shop.got(worker) == []
    shop.ask(*resume)
    assert shop.got(worker) == [("a", 0, "")]


def test_queue_with_settings_newer_than_topology_is_paused_and_resumed(file) -> None:
    shop = RemovalCluster()
    shop.send("a")
    (queue,) = shop.queues.queues()
    shop.cluster.leader_replica(1).submit(c.Configure(queue, QueueSettings(), 10_000))
    shop.cluster.run_until(lambda: shop.queues.settings(queue)[1] == 10_000)
    replace_cluster(shop, file)
    worker = shop.consumer()
    assert shop.got(worker) == []
    shop.ask(p.ResumeDelivery)
    assert shop.got(worker) == [("a", 0, "")]


def test_backup_of_paused_cluster_needs_one_resume(file) -> None:
    shop = RemovalCluster()
    shop.send("a")
    replace_cluster(shop, file)
    replace_cluster(shop, file)
    assert shop.got(worker := shop.consumer()) == []
    shop.ask(p.ResumeDelivery)
    assert shop.got(worker) == [("a", 0, "")]


def test_restore_is_paused_with_and_without_option(file) -> None:
    shop = RemovalCluster()
    take_backup(shop.cluster, file)
    clusters = set()
    for name, words in (("a", [ID]), ("b", [f"{ID}-paused", "--paused"])):
        assert "cluster resume" in run_restore(shop, file, name, "--cluster-id", *words).output
        with open_store(file.parent / name) as store:
            zero = replay_committed(store, 0, shop.cluster.configs["n1"].shards).machine
        assert zero[MetadataMachine].topology.restore_pause is not None
        clusters.add(stored_owner(file.parent / name).cluster)
    assert len(clusters) == 1


@pytest.mark.parametrize("extra", [0, 1])
def test_restore_reports_totals_and_largest_queues(file, extra) -> None:
    shop = RemovalCluster()
    for name in map(str, range(ROWS_MAX - 1 + extra)):
        shop.ask(p.DeclareQueue, name)
        shop.ask(p.Publish, "", name, False, 0, None, b"")
    shop.send("ready")
    shop.send("a", "b", options={"not_before_ms": shop.cluster.unix_ms + HOUR_MS // 2})
    shop.send("c", "d", "e", options={"not_before_ms": shop.cluster.unix_ms + 9 * HOUR_MS})
    take_backup(shop.cluster, file)
    text = " ".join(run_restore(shop, file, "n1").output.split())
    assert f"Queued: {ROWS_MAX + extra} messages. Overdue: 2 scheduled messages" in text
    assert "REMOVED / q 1 2 3 0" in text and ("and 1 more" in text) == bool(extra)
