"""Tests of `raftmq task purge-results`, on a cluster in memory."""

from types import SimpleNamespace

import pytest

from broker import protocol as p
from broker.actions.tasks import purge_results
from broker.actions.tasks.purge_results import PurgeResults
from broker.errors import Code, ConfigError, Refused
from broker.services.results import machine
from broker.services.results.archive.sealing import LARGE_BYTES
from tests.broker.services.history.task_cluster import HOUR_MS, TaskCluster


def store(client, names, value=b"done"):
    for name in names:
        client.call(lambda seq, key=f"celery-task-meta-{name}": p.PutResult(seq, key, value))


def present(client, names):
    keys = {name: (f"celery-task-meta-{name}",) for name in names}
    return [n for n in names if client.call(lambda seq, n=n: p.GetResults(seq, keys[n]))[0]]


def purge(client, older_than, **more):
    caller = SimpleNamespace(call=lambda build, timeout: client.call(build))
    return PurgeResults(older_than=older_than, **more).act(caller).results


@pytest.mark.parametrize("recent", [8, 4096])
def test_purge_deletes_old_task_results_of_all_shards_in_batches(monkeypatch, recent):
    cluster = TaskCluster(shards=3, recent_results=recent)
    monkeypatch.setattr(purge_results, "now_ms", lambda: cluster.unix_ms)
    monkeypatch.setattr(machine, "EXPIRED_MAX", 40)
    client, other = cluster.worker(queues=()), cluster.worker(queues=(), vhost="other")
    client.call(lambda seq: p.PutResult(seq, "of the scheduler", b"kept"))
    client.call(lambda seq: p.AddChordPart(seq, "open", "a", b"part", 0, 2))
    store(client, ["large"], bytes(LARGE_BYTES + 1))
    store(client, range(100))
    store(other, ["foreign"])
    cluster.run(5)
    cluster.advance_clock(2 * HOUR_MS)
    store(client, ["new", 0])
    assert purge(client, "3h") == 0
    assert purge(client, "1h", dry_run=True) == 101 and present(client, [1]) == [1]
    assert purge(client, "1h") == 101
    assert present(client, ["large", "new", *range(100)]) == ["new", 0]
    assert not present(other, ["foreign"])
    assert client.call(lambda seq: p.GetResults(seq, ("of the scheduler",))) == [b"kept"]
    assert client.call(lambda seq: p.GetChordValues(seq, "open"))[0] == [b"part"]
    cluster.run(5)
    for number in (1, 2):
        machines = [engine.shards[number].machine for engine in cluster.engines.values()]
        assert len({each.state_hash() for each in machines}) == 1
        assert not machines[0].sizes()["results_evicted"]
        machines[0].check()


@pytest.mark.parametrize("age", ["", "12", "soon", "-1h"])
def test_purge_needs_an_age_with_a_unit(age):
    with pytest.raises(ConfigError):
        PurgeResults(older_than=age)


@pytest.mark.parametrize(("shard", "before"), [(0, 1), (2, 1), (1, -1)])
def test_purge_rejects_invalid_shard_or_position(shard, before):
    with pytest.raises(Refused) as raised:
        TaskCluster().worker(queues=()).call(lambda seq: p.PurgeResults(seq, shard, before))
    assert raised.value.code == Code.INVALID_ARGUMENT


def test_purge_waits_for_the_upgrade(monkeypatch):
    cluster = TaskCluster()
    client = cluster.worker(queues=())
    monkeypatch.setattr(cluster.engines["n1"]._cluster, "lacks", lambda release: "not finalized")
    with pytest.raises(Refused) as raised:
        client.call(lambda seq: p.PurgeResults(seq, 1, 1))
    assert raised.value.code == Code.PRECONDITION_FAILED
