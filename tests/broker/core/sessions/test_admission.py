"""Tests for the operations that a cluster accepts at each resource pressure level."""

import math

import pytest
from msgspec.structs import replace

from broker import protocol as p
from broker.core.cluster.forecast import Forecast
from broker.core.cluster.pressure import level_of
from broker.wire.commands import SessionResume
from broker.wire.peers import Leads
from broker.wire.pressure import DISK, MEMORY, Gauge, Level
from tests.broker.lock_cluster import SHARD
from tests.broker.publishers import producer
from tests.broker.small_disks import BODY, CAPACITY, RESERVE, SmallDisks, fill, publish, rejection
from tests.broker.three_nodes import drop_records

LARGE_BODY = 4 * BODY


OPERATIONS = {
    "cache": lambda seq: p.PutCached(seq, "c", "k", b"v"),
    "new": publish(body=b"", parent_id=None, retries=0),
    "large step": publish(parent_id="t"),
    "large retry": publish(retries=1),
    "large dead letter": publish(**{"x-death": [{}]}),
    "large result": lambda seq: p.PutResult(seq, "r", BODY),
    "small step": publish(body=b"", parent_id="t"),
    "small result": lambda seq: p.PutResult(seq, "r", b"failed"),
    "chord part": lambda seq: p.AddChordPart(seq, "g", str(seq), b"1"),
    "event": publish("worker.heartbeat", b"", "celeryev"),
    "delete": lambda seq: p.DeleteResult(seq, "r"),
    "purge": lambda seq: p.PurgeQueue(seq, "q"),
}


@pytest.mark.parametrize(
    ("reserves", "level", "rejected"),
    [
        (3, Level.NORMAL, 0),
        (1.5, Level.LOW, 1),
        (0.9, Level.FULL, 2),
        (0.45, Level.CRITICAL, 2),
        (0.24, Level.CRITICAL, 6),
        (0.1, Level.CRITICAL, 10),
    ],
)
def test_more_kinds_of_operation_are_rejected_as_follower_disk_fills(reserves, level, rejected):
    cluster = SmallDisks()
    full = cluster.followers()[0]
    client = producer(cluster, cluster.followers()[1])
    client.call(lambda seq: p.DeclareExchange(seq, "celeryev", "topic"))
    client.call(lambda seq: p.BindQueue(seq, "q", "celeryev", "#"))
    cluster.leave_all_free(reserves + 1.5)  # too little to outvote it
    cluster.leave_free(full, reserves)
    assert cluster.level(full) == level
    texts = {name: rejection(client, build) for name, build in OPERATIONS.items()}
    assert [name for name, text in texts.items() if text] == list(OPERATIONS)[:rejected]
    assert all(text.startswith(f"node {full} has no room") for text in texts.values() if text)


@pytest.mark.slow
def test_error_names_largest_queue_only_to_clients_of_same_virtual_host():
    cluster = SmallDisks()
    client, other = producer(cluster), producer(cluster, vhost="other")
    count = fill(client)
    cluster.run(50)
    text = rejection(client, publish())
    assert (
        f"its disk is nearly full. The largest share is used by queue 'q' ({count} messages" in text
    )
    assert "a queue in another virtual host" in rejection(other, publish())
    assert cluster.usage()["q"].bytes == pytest.approx(count * len(BODY), rel=0.01)


def test_burst_between_measurements_does_not_fill_disk():
    cluster = SmallDisks()
    client = producer(cluster)
    for _ in range(30):
        rejection(client, publish(body=bytes(1 << 20)))
    assert RESERVE / 2 < cluster.free("n1") < RESERVE


def store_results(cluster, clients, ticks):
    """Overwrite a result once per client and tick, and return the bytes that were accepted."""
    accepted = 0
    for _ in range(ticks):
        for client in clients:
            if not rejection(client, lambda seq: p.PutResult(seq, "r", LARGE_BODY)):
                accepted += len(LARGE_BODY)
        cluster.run(1)
    return accepted


@pytest.mark.parametrize("role", ["leader", "follower", "slow"])
def test_entries_that_wait_for_slow_disk_count_as_used_space(role):
    cluster = SmallDisks()
    slow, follower = cluster.followers()
    nodes = {"leader": cluster.leader_of(SHARD), "follower": follower, "slow": slow}
    client = producer(cluster, nodes[role])
    cluster.leave_all_free(2)
    cluster.write_ms[slow] = 1200
    assert 1.5 * RESERVE < store_results(cluster, [client], ticks=22) < 1.9 * RESERVE
    del cluster.write_ms[slow]
    cluster.run(40)
    assert store_results(cluster, [client], ticks=1)


def test_node_without_replica_counts_what_it_admitted_since_the_last_report():
    cluster = SmallDisks(nodes=("n1", "n2", "n3", "n4", "n5"), shards=6)
    client = cluster.worker(queues=[f"q{number}" for number in range(20)])
    own = cluster.engines["n1"]
    queue = next(each for each in own.status().queues if each.shard not in own.shards)
    full = next(name for name, engine in cluster.engines.items() if queue.shard in engine.shards)
    cluster.leave_all_free(3)
    cluster.leave_free(full, 2)
    cluster.run(10)
    cluster.on_frame = lambda source, target, frame: drop_records(
        frame, lambda record: source == full and isinstance(record, Leads)
    )
    assert 1.1 * RESERVE < fill(client, lambda _: publish(queue.name)) * len(BODY) < 1.3 * RESERVE


@pytest.mark.slow
def test_lag_that_fits_on_the_disk_causes_no_rejections():
    cluster = SmallDisks(log_bytes_max=1 << 20)
    slow, follower = cluster.followers()
    client = producer(cluster, follower)
    cluster.leave_free(slow, 6)
    cluster.delay_ms[slow] = 600
    assert store_results(cluster, [client], ticks=200) == 200 * len(LARGE_BODY)


@pytest.mark.slow
def test_follower_whose_disk_counts_as_stalled_does_not_block_writes():
    cluster = SmallDisks(log_bytes_max=1 << 20)
    hung, follower = cluster.followers()
    client = producer(cluster, follower)
    cluster.leave_free(hung, 2)
    cluster.write_ms[hung] = math.inf
    store_results(cluster, [client], ticks=40)
    cluster.run_until(lambda: cluster.engines[hung].disk.is_stalled)
    assert store_results(cluster, [client], ticks=40) == 40 * len(LARGE_BODY)


@pytest.mark.slow
def test_writes_during_downtime_do_not_count_against_restarted_node():
    """The node catches up from a snapshot, which contains only the data that is still needed."""
    cluster = SmallDisks()
    down, follower = cluster.followers()
    client = producer(cluster, follower)
    del cluster.engines[down]
    cluster.run(70)
    assert store_results(cluster, [client], ticks=120) > CAPACITY
    cluster.start(down)
    cluster.write_ms[down] = 200
    assert store_results(cluster, [client], ticks=20) == 20 * len(LARGE_BODY)


def test_node_that_is_down_does_not_block_publishing():
    cluster = SmallDisks()
    full, other = cluster.followers()
    client = producer(cluster, other)
    cluster.leave_all_free(2.5)
    cluster.leave_free(full, 0.9)
    assert rejection(client, publish())
    del cluster.engines[full]
    cluster.run(70)
    assert not rejection(client, publish())


def test_full_node_blocks_only_its_own_shards():
    nodes = ("n1", "n2", "n3", "n4", "n5")
    cluster = SmallDisks(nodes=nodes, shards=6)
    client = cluster.worker(queues=[f"q{number}" for number in range(20)])
    cluster.leave_all_free(2.5)
    cluster.leave_free("n5", 0.9)
    for queue in cluster.engines["n1"].status().queues:
        is_blocked = bool(rejection(client, publish(queue.name, b"")))
        assert is_blocked == (queue.shard in cluster.engines["n5"].shards)
    assert len(cluster.engines["n5"].shards) < 6


def test_memory_pressure_rejects_publishes_like_disk_pressure():
    cluster = SmallDisks()
    client = producer(cluster)
    gauge = Gauge(resource=MEMORY, capacity=512 << 20, free=100 << 20, reserve=128 << 20)
    cluster.more_gauges["n2"] = cluster.more_gauges["n3"] = [gauge]
    cluster.run(2)
    assert "its memory is near the limit of 512 MiB" in rejection(client, publish())
    assert not rejection(client, publish(parent_id="t"))
    cluster.more_gauges["n2"] = [replace(gauge, free=70 << 20)]
    cluster.run(30)
    assert rejection(client, publish(parent_id="t"))
    assert not rejection(client, publish(body=b"small", parent_id="t"))


def test_retry_of_stored_publish_is_confirmed_despite_full_disk():
    cluster = SmallDisks()
    client = producer(cluster)
    operation = publish(body=b"")(client.next())
    client.send(operation)
    cluster.leave_all_free(0.9)
    client.answers.clear()
    client.send(operation)
    cluster.run(2)
    assert isinstance(client.answers[operation.seq], p.Confirmed)


@pytest.mark.parametrize(("reserves", "order"), [(0.9, [0, 1, 2]), (0.7, [2, 0, 1])])
def test_workflow_steps_are_prioritized_when_disk_space_is_low(reserves, order):
    cluster = SmallDisks()
    client = producer(cluster)
    client.call(publish(number=0))
    cluster.leave_all_free(reserves)
    client.call(publish(number=1, parent_id="t", retries=1))
    client.call(publish(number=2, parent_id="t"))
    client.call(lambda seq: p.Consume(seq, 1, "q", 10))
    assert [p.headers_of(each.payload)["number"] for each in client.deliveries()] == order


def test_retry_of_rejected_publish_is_still_rejected_after_space_is_freed():
    cluster = SmallDisks()
    client = producer(cluster)
    cluster.leave_all_free(0.9)
    operation = publish()(client.next())
    client.send(operation)
    cluster.leave_all_free(5)
    assert rejection(client, lambda _: operation)
    assert cluster.engines["n1"].status().queues[0].ready == 0


def test_rejection_outlasts_a_session_request_that_is_applied_twice():
    cluster = SmallDisks()
    client, engine = producer(cluster), cluster.engines["n1"]
    cluster.leave_all_free(0.9)
    operation = publish(body=b"")(client.next())
    client.send(operation)
    local = engine._clients.handshake._sessions.by_session[client.session]
    token, boot = client.identity.ljust(16, b"!"), engine._cluster.boot
    engine.submit_metadata(SessionResume(client.session, token, "n1", boot, local.link.number))
    cluster.run_until(lambda: local.epoch == 2)
    client.answers.clear()
    assert rejection(client, lambda _: operation)
    assert engine.status().queues[0].ready == 0


def test_pressure_level_falls_with_hysteresis():
    level, levels = 0, []
    for free in (200, 199, 100, 99, 49, 62, 63, 124, 125, 249, 250):
        level = level_of(Gauge(resource=DISK, capacity=1000, free=free, reserve=100), level)
        levels.append(level)
    assert levels == [0, 1, 1, 2, 3, 3, 2, 2, 1, 1, 0]


@pytest.mark.parametrize(
    ("used_at", "hours"),
    [
        (lambda minute: 10 * minute, (10_000 - 100 - 590) / 600),
        (lambda minute: 10 * minute + 300 * (minute % 20 == 3), (10_000 - 100 - 590) / 600),
        (lambda minute: 5000 * (minute > 45), None),
        (lambda minute: 1000 - minute, None),
    ],
)
def test_forecast_follows_trends_and_ignores_bursts(used_at, hours):
    forecast = Forecast()
    for minute in range(60):
        gauge = Gauge(resource=DISK, capacity=10_000, free=10_000 - used_at(minute), reserve=100)
        seconds = forecast.update(60.0 * minute, [gauge])
        assert seconds is None or minute >= 14
    assert seconds == (hours and pytest.approx(3600 * hours, rel=0.15))
