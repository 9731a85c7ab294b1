"""Tests that task name, deploy and worker record limits apply per virtual host."""

import pytest

from broker import protocol as p
from broker.services.history import machine, statistics, workers
from broker.services.history import shard_status as status
from broker.wire.tasks import DAY_MS, FINE_MS, OTHER_TASKS
from tests.broker.services.history.task_cluster import TaskCluster, Worker, end
from tests.broker.three_nodes import write_older_logs

LIMIT = 3


@pytest.fixture(autouse=True)
def small_limits(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(statistics, "NAMES_MAX", LIMIT)
    monkeypatch.setattr(machine, "DEPLOYS_MAX", LIMIT)
    monkeypatch.setattr(workers, "GONE_MAX", LIMIT)


def add(cluster: TaskCluster, client: Worker, vhost: str, *names: str) -> None:
    """Add a task name, a deploy and a stopped worker for each name."""
    for name in names:
        client.run([end(name)])
        client.tasks.mark_deploy(name)
        cluster.worker(name=name, vhost=vhost).send(p.Goodbye())
        cluster.run(25)


def recorded(cluster: TaskCluster, client: Worker) -> dict[str, set[str]]:
    return {
        "tasks": {each.task for each in client.tasks.numbers(cluster.unix_ms - 600_000).tasks},
        "deploys": {each.name for each in client.tasks.deploys()},
        "workers": {each.worker for each in client.tasks.gone_workers()},
    }


def assert_replicas_agree(cluster: TaskCluster) -> None:
    for shard in (0, 1):
        replicas = [engine.shards[shard].machine for engine in cluster.engines.values()]
        cluster.run_until(lambda replicas=replicas: len({each.applied for each in replicas}) == 1)
        (state,) = {each.snapshot() for each in replicas}
        replicas[0].restore(state)
        assert replicas[0].snapshot() == state


def flooded() -> tuple[TaskCluster, dict[str, set[str]], dict[str, set[str]]]:
    cluster = TaskCluster()
    quiet, busy = cluster.worker(), cluster.worker(vhost="busy")
    add(cluster, quiet, "/", "before")
    add(cluster, busy, "busy", *"abcde")
    quiet.run([end("after")])
    assert_replicas_agree(cluster)
    return cluster, recorded(cluster, quiet), recorded(cluster, busy)


@pytest.mark.slow
def test_busy_vhost_evicts_only_its_own_records(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(status, "DEPLOYS_SHOWN", 2)
    cluster, quiet, busy = flooded()
    assert quiet == {"tasks": {"before", "after"}, "deploys": {"before"}, "workers": {"before"}}
    assert busy == {"tasks": {*"abc", OTHER_TASKS}, "deploys": {*"cde"}, "workers": {*"de"}}
    shown = cluster.engines["n1"].status().tasks[0].deploys
    assert [each.name for each in shown] == ["before", *"cde"]


def test_limits_stay_shared_in_older_log(monkeypatch: pytest.MonkeyPatch) -> None:
    write_older_logs(monkeypatch)
    _, quiet, busy = flooded()
    assert quiet == {"tasks": {"before", OTHER_TASKS}, "deploys": set(), "workers": set()}
    assert busy == {"tasks": {*"ab", OTHER_TASKS}, "deploys": {*"cde"}, "workers": {*"cde"}}


def test_all_vhosts_share_overall_limit(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(statistics, "SHARD_NAMES_MAX", 4)
    monkeypatch.setattr(machine, "CLUSTER_DEPLOYS_MAX", 4)
    cluster = TaskCluster()
    first, second = cluster.worker(), cluster.worker(vhost="second")
    add(cluster, first, "/", *"abc")
    add(cluster, second, "second", *"xy")
    assert recorded(cluster, first)["deploys"] == {*"bc"}
    assert recorded(cluster, second)["deploys"] == {*"xy"}
    assert recorded(cluster, second)["tasks"] == {"x", OTHER_TASKS}


def test_expired_names_stop_counting_toward_vhost_limit() -> None:
    cluster = TaskCluster()
    client = cluster.worker()
    add(cluster, client, "/", *"abc")
    cluster.advance_clock(8 * DAY_MS)
    client.run([end("x")])
    cluster.advance_clock(FINE_MS)
    client.run([end("y")])
    assert recorded(cluster, client)["tasks"] == {*"xy"}
