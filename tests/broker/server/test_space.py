"""Tests for how a full cluster reclaims disk space and memory."""

import random

import pytest
from msgspec.structs import replace

from broker import protocol as p
from broker.server.space import shares_to_shed
from broker.services.results.machine import ResultMachine
from broker.wire.commands import Outcome
from broker.wire.pressure import (
    CACHE,
    DISK,
    HISTORY,
    MEMORY,
    QUEUE,
    REMOVED,
    RESULTS,
    Gauge,
    Level,
    Usage,
)
from tests.broker.publishers import producer
from tests.broker.services.history.support import ids, noise
from tests.broker.services.history.task_cluster import HOUR_MS, end
from tests.broker.small_disks import BODY, CAPACITY, RESERVE, SmallDisks, fill, publish, rejection

FIVE = ("n1", "n2", "n3", "n4", "n5")


def result(number, value=BODY):
    return lambda seq: p.PutResult(seq, f"celery-task-meta-{number}", value, 3_600_000, True)


def stored_results(client, count):
    keys = [(f"celery-task-meta-{number}",) for number in range(count)]
    return [n for n, key in enumerate(keys) if client.call(lambda s, k=key: p.GetResults(s, k))[0]]


@pytest.mark.slow
@pytest.mark.parametrize("nodes", [("n1",), ("n1", "n2", "n3")])
def test_consuming_part_of_backlog_frees_its_space(nodes):
    """The sweeper is slowed down so that its full scan cannot be what frees the space."""
    cluster = SmallDisks(nodes=nodes, sweep_entries_max=2)
    client = producer(cluster)
    client.call(lambda seq: p.DeclareQueue(seq, "stuck"))
    count = fill(client, lambda number: publish("stuck" if number < 340 else "q"))
    cluster.run(60)
    assert cluster.level() == Level.FULL
    client.call(lambda seq: p.Consume(seq, 1, "q", 1000))
    assert len(client.deliveries()) == count - 340
    client.settle(client.deliveries(), Outcome.ACK)
    cluster.run(70)
    assert cluster.level() == Level.LOW and not rejection(client, publish())


def fill_with_results(cluster, client):
    """Store results until new messages are rejected, and return their number."""
    for number in range(CAPACITY // len(BODY)):
        if rejection(client, publish(body=b"")):
            return number
        client.call(result(number))
        cluster.run(12 if cluster.free("n1") < 1.5 * RESERVE else number % 2)
    raise AssertionError("nothing was rejected")


@pytest.mark.slow
def test_messages_are_rejected_until_results_expire_and_none_is_evicted():
    cluster = SmallDisks()
    client = producer(cluster)
    count = fill_with_results(cluster, client)
    cluster.run(200)
    assert "`raftmq task purge-results" in rejection(client, publish())
    assert stored_results(client, count) == list(range(count))
    cluster.advance_clock(2 * HOUR_MS)
    cluster.run_until(lambda: cluster.level() < Level.FULL)
    assert not rejection(client, publish())


@pytest.mark.slow
def test_oldest_results_are_evicted_only_to_store_newer_ones():
    cluster = SmallDisks()
    client = producer(cluster)
    full = fill_with_results(cluster, client)
    for number in range(full, count := full + 100):
        client.call(result(number))
        cluster.run(12)
        assert cluster.level() >= Level.FULL
    kept = stored_results(client, count)
    assert kept == list(range(kept[0], count)) and full <= len(kept) < count
    assert any("deleting the oldest" in line for line in cluster.logs)
    cluster.run(80)
    for engine in cluster.engines.values():
        assert engine.counters.audits_equal and not engine.counters.audits_different


def test_tasks_are_rejected_on_every_node_before_a_shard_evicts():
    cluster = SmallDisks(nodes=FIVE, shards=3, results_per_shard_max=20)
    clients = [cluster.worker(node) for node in FIVE]

    def task(**headers):
        return lambda seq: replace(publish(body=b"", **headers)(seq), options={"key": seq})

    count = 0
    while not rejection(clients[0], task()):
        clients[0].call(result(count, b"done"))
        count += 1
        cluster.run(30 if count > 17 else 0)
    assert stored_results(clients[0], count) == list(range(count))
    for client in clients:
        assert "`raftmq task purge-results" in rejection(client, task())
        assert not rejection(client, task(parent_id="running"))
        assert not rejection(client, publish(body=b"no task"))
    assert any(engine.status().signs.no_room for engine in cluster.engines.values())
    cluster.advance_clock(2 * HOUR_MS)
    cluster.run(60)
    assert not any(rejection(client, task()) for client in clients)


@pytest.mark.parametrize("large", [0, 1])
def test_results_of_alternating_sizes_are_evicted(large):
    """One of the two orders puts a small result at every position of an evenly spaced sample."""
    cluster = SmallDisks(nodes=("n1",), shards=2)
    client = producer(cluster)
    for number in range(32):
        client.call(result(number, 10 * BODY if number % 2 == large else b"small"))
        cluster.run(1)
    cluster.run(40)
    cluster.leave_free("n1", 0.2)
    cluster.run(200)
    assert cluster.level() < Level.CRITICAL and 31 in stored_results(client, 32)


def test_few_large_results_in_many_shards_are_evicted():
    cluster = SmallDisks(nodes=("n1",), shards=8)
    client = producer(cluster)
    for number in range(28):
        client.call(result(number, 10 * BODY))
        cluster.run(1)
    cluster.run(40)
    cluster.leave_free("n1", 0.4)
    cluster.run(200)
    assert cluster.level() == Level.FULL
    shards = cluster.engines["n1"].shards.values()
    assert 20 < sum(shard.machine[ResultMachine].evictable_count for shard in shards) < 28


@pytest.mark.slow
def test_results_are_not_evicted_for_large_backlog():
    cluster = SmallDisks()
    client = producer(cluster)
    for number in range(30):
        client.call(result(number))
    fill(client)
    cluster.run(200)
    assert (
        cluster.level() == Level.FULL
        and len(cluster.leader_replica(1).machine[ResultMachine]) == 30
    )
    cluster.leave_free("n2", 0.4)
    cluster.run(200)
    assert cluster.level("n2") == Level.FULL
    kept = stored_results(client, 30)
    assert 10 < len(kept) < 20 and kept[-1] == 29


@pytest.mark.slow
def test_results_are_not_evicted_when_open_chords_fill_disk():
    cluster = SmallDisks()
    client = producer(cluster)
    client.call(result(0))
    fill(client, lambda number: lambda seq: p.AddChordPart(seq, str(number), "a", BODY, 0, 2))
    cluster.run(200)
    assert stored_results(client, 1) == [0]
    assert "The largest share is used by open chords" in rejection(client, publish())


@pytest.mark.parametrize(
    ("free", "size", "shares"), [(2400, 5000, {}), (1000, 2000, {}), (1800, 3000, {RESULTS: 0.02})]
)
def test_memory_pressure_evicts_results_only_if_they_cause_it(free, size, shares):
    gauge = Gauge(resource=MEMORY, capacity=10_000, free=free, reserve=2500, level=Level.FULL)
    assert shares_to_shed(gauge, [Usage(kind=RESULTS, count=1, bytes=0, memory=size)]) == shares


@pytest.mark.slow
@pytest.mark.parametrize("deduplicates", [False, True])
def test_space_reserved_for_checkpoint_shrinks_after_purge(deduplicates):
    """Deduplication ids outlive their messages."""

    def message(seq):
        options = {"dedup_id": str(seq)} if deduplicates else None
        return replace(publish(body=b"")(seq), options=options)

    cluster = SmallDisks(nodes=("n1",), replay_commands_max=30_000)
    client = producer(cluster)
    for _ in range(8):
        client.send(*(message(client.next()) for _ in range(4096)))
        cluster.run(5)

    def charged():
        return cluster.free("n1") - cluster.engines["n1"].pressure.scarcest.free

    assert charged() > 130_000
    client.call(lambda seq: p.PurgeQueue(seq, "q"))
    cluster.run(60)
    assert charged() > 130_000 if deduplicates else charged() < 10_000


@pytest.mark.slow
def test_full_cache_does_not_block_publishes():
    cluster = SmallDisks()
    client = producer(cluster)
    fill(client, lambda number: lambda seq: p.PutCached(seq, "c", str(number), BODY))
    cluster.run(60)
    assert not rejection(client, publish())
    assert cluster.usage()[CACHE].bytes > 0.7 * CAPACITY


def test_history_is_trimmed_to_make_space():
    cluster, chance = SmallDisks(nodes=("n1",)), random.Random(1)
    worker = cluster.worker()
    for part in range(16):
        worker.run([noise(chance, f"{part}-{n}") for n in range(100)])
        cluster.advance_clock(1000)
    whole = worker.tasks.size().bytes
    cluster.leave_free("n1", 1.5)
    cluster.run(100)  # the log is compacted
    assert worker.tasks.size().bytes == whole
    cluster.leave_free("n1", 0.9)
    cluster.run(150)
    assert RESERVE / 32 < worker.tasks.size().bytes < whole / 2 and ids(worker)[0] == "15-99"


@pytest.mark.slow
def test_statistics_do_not_count_as_history_that_could_spare_results():
    cluster, chance = SmallDisks(nodes=("n1",)), random.Random(1)
    worker = cluster.worker()
    worker.tasks.keep(keep_ms=0)
    names = [chance.randbytes(125).hex() for _ in range(900)]
    for _ in range(16):
        worker.run([end(name) for name in names])
        cluster.advance_clock(6 * HOUR_MS)
        cluster.run(30)
    for number in range(40):
        worker.call(result(number))
    cluster.run(100)
    cluster.leave_free("n1", 1.5)
    cluster.run(100)  # the log is compacted
    assert cluster.usage()[HISTORY].bytes > RESERVE / 2
    cluster.leave_free("n1", 0.45)
    cluster.run(200)
    assert cluster.level() == Level.FULL


def test_purge_of_small_tasks_frees_disk_without_worker():
    cluster = SmallDisks()
    client = producer(cluster)
    payload = p.encode_content(p.Content({}, {"task": "t", "id": "i"}, bytes(1000)))
    for key in range(900):
        client.send(p.Publish(client.next(), "", "q", False, 0, {"key": key}, payload))
    cluster.run(2)
    cluster.leave_all_free(0.9)
    client.call(lambda seq: p.PurgeQueue(seq, "q"))
    cluster.run_until(lambda: REMOVED in cluster.usage())
    cluster.run_until(lambda: cluster.level() < Level.FULL)


@pytest.mark.parametrize(
    ("free", "level", "sizes", "shares"),
    [
        (1300, Level.LOW, {RESULTS: 8000}, {}),
        (1300, Level.LOW, {HISTORY: 4000}, {HISTORY: 0.75}),
        (1150, Level.LOW, {RESULTS: 6000, REMOVED: 2000}, {}),
        (510, Level.FULL, {RESULTS: 9000, HISTORY: 400}, {}),
        (900, Level.FULL, {RESULTS: 2000, QUEUE: 7000}, {}),
        (900, Level.FULL, {RESULTS: 500, REMOVED: 8500}, {REMOVED: 0.1}),
        (900, Level.FULL, {RESULTS: 60, CACHE: 9000}, {}),
        (250, Level.CRITICAL, {RESULTS: 2000, QUEUE: 7000}, {RESULTS: 0.25}),
        (400, Level.CRITICAL, {RESULTS: 8000, HISTORY: 625}, {HISTORY: 0.9}),
        (400, Level.CRITICAL, {RESULTS: 8000, HISTORY: 312.5}, {HISTORY: 0.8, RESULTS: 0.0125}),
    ],
)
def test_fraction_of_data_to_evict_depends_on_free_space_and_size_of_each_kind(
    free, level, sizes, shares
):
    gauge = Gauge(resource=DISK, capacity=10_000, free=free, reserve=1000, level=level)
    usage = [Usage(kind=kind, count=1, bytes=size) for kind, size in sizes.items()]
    assert shares_to_shed(gauge, usage) == pytest.approx(shares)
