"""Tests for the failure, failure detection and clock tables on the guarantees page."""

import pytest

from broker import protocol as p
from broker.client.core import ClientCore
from broker.client.session.calls import Call
from broker.core.metadata.machine import MetadataMachine
from broker.wire.locks import LockOutcome
from broker.wire.pressure import Level
from tests.broker.lock_cluster import SHARD, TTL_MS, LockCluster
from tests.broker.small_disks import SmallDisks
from tests.broker.three_nodes import NODES

TODAY_MS = 1_800_000_000_000
HOUR_MS = 3_600_000


@pytest.fixture
def cluster():
    cluster = LockCluster()
    cluster.clocks = dict.fromkeys(NODES, TODAY_MS)
    cluster.run(40)
    return cluster


@pytest.fixture
def client(cluster):
    """A client of a follower, with one message each in an exclusive and a replicated queue."""
    leaders = {cluster.leader_of(0), cluster.leader_of(SHARD)}
    client = cluster.join(next(node for node in NODES if node not in leaders))
    for queue in ("exclusive", "replicated"):
        client.ask(p.DeclareQueue(client.next(), queue, exclusive=queue == "exclusive"))
        publish(client, queue)
    assert depths(client) == {"exclusive": 1, "replicated": 1}
    return client


def publish(client, routing_key, exchange="", **options):
    client.ask(p.Publish(client.next(), exchange, routing_key, False, 0, options or None, b"body"))


def depths(client):
    return {
        queue: client.ask(p.DeclareQueue(client.next(), queue, passive=True))[1]
        for queue in ("exclusive", "replicated")
    }


def crash(cluster, *nodes):
    for node in nodes:
        del cluster.engines[node]
        for engine in cluster.engines.values():
            engine.peer_reset(node)


def restart(cluster, *nodes):
    for node in nodes:
        cluster.start(node)
    cluster.run_until(lambda: all(engine.readiness()[0] for engine in cluster.engines.values()))


def reconnect(client, node):
    session, client.node, client.heard = client.session, node, []
    client.connect()
    assert client.session == session


def ms_until(cluster, condition):
    start_ms = cluster.now_ms
    cluster.run_until(condition, ticks=2000)
    return cluster.now_ms - start_ms


def other_nodes(client):
    return [node for node in NODES if node != client.node]


@pytest.mark.parametrize(("crashed", "kept"), [("own", 0), ("other", 1), ("all", 0)])
def test_crash_empties_only_exclusive_queues_of_that_node(cluster, client, crashed, kept):
    nodes = {"own": [client.node], "other": [cluster.leader_of(0)], "all": NODES}[crashed]
    crash(cluster, *nodes)
    cluster.run(20)
    restart(cluster, *nodes)
    reconnect(client, client.node)
    assert depths(client) == {"exclusive": kept, "replicated": 1}


def test_broken_link_keeps_exclusive_queue(cluster, client):
    link = {client.node, cluster.leader_of(0)}
    cluster.on_frame = lambda source, target, frame: b"" if {source, target} == link else frame
    cluster.run(600)
    assert depths(client) == {"exclusive": 1, "replicated": 1}


@pytest.mark.slow
def test_full_disk_keeps_exclusive_queue():
    cluster = SmallDisks()
    client = cluster.worker("n1", queues=())
    client.ask(p.DeclareQueue(client.next(), "exclusive", exclusive=True))
    publish(client, "exclusive")
    cluster.leave_all_free(reserves=0.1)
    cluster.run(600)
    assert cluster.level("n1") == Level.CRITICAL
    assert client.ask(p.DeclareQueue(client.next(), "exclusive", passive=True))[1] == 1


@pytest.mark.smoke
@pytest.mark.parametrize("ticks_before_publish", [0, 15, 30])
@pytest.mark.parametrize("is_detected", [True, False], ids=["killed", "frozen"])
def test_subscriber_lost_with_its_node_blocks_publisher_at_most_five_seconds(
    cluster, client, is_detected, ticks_before_publish
):
    node, core = cluster.leader_of(0), ClientCore(token=b"publisher".ljust(16, b"!"))
    cluster.on_client = lambda at, identity, answers: (
        identity == b"publisher" and core.receive(answers)
    )
    cluster.send_as(node, b"publisher", core.hello())
    cluster.run(10)
    if is_detected:
        crash(cluster, client.node)
    else:
        del cluster.engines[client.node]
    cluster.run(ticks_before_publish)
    core.publish(call := Call(), "", "exclusive", False, 0, None, b"event")

    def is_confirmed():
        core.finish_turn()
        while operations := core.take(cluster.now_ms):
            cluster.send_as(node, b"publisher", *operations)
        return call.done

    assert 1000 <= ms_until(cluster, is_confirmed) <= 5000
    assert call.error is None


@pytest.mark.parametrize(("changes_node", "kept"), [(False, 1), (True, 0)])
def test_reconnect_empties_exclusive_queue_only_on_another_node(
    cluster, client, changes_node, kept
):
    cluster.lose(client.node, client.identity)
    cluster.run(80)
    reconnect(client, other_nodes(client)[0] if changes_node else client.node)
    assert depths(client) == {"exclusive": kept, "replicated": 1}


def test_publishes_and_declarations_wait_for_a_majority(cluster, client):
    crash(cluster, *other_nodes(client))
    operations = [
        p.Publish(client.next(), "", "replicated", False, 0, None, b"body"),
        p.DeclareQueue(client.next(), "new", exclusive=True),
    ]

    def retry():
        for operation in operations:
            client.send(operation)
        cluster.run(40)
        return [type(client.answers[each.seq]) for each in operations if each.seq in client.answers]

    assert retry() == retry() == []
    restart(cluster, other_nodes(client)[0])
    reconnect(client, client.node)
    assert retry() == [p.Confirmed, p.Replied]
    assert depths(client) == {"exclusive": 1, "replicated": 2}


@pytest.mark.parametrize("node", NODES)
def test_new_binding_applies_on_every_node_without_waiting_for_a_tick(cluster, client, node):
    publisher = cluster.join(node)
    client.ask(p.DeclareExchange(client.next(), "events", "direct"))
    publish(publisher, "key", "events")
    cluster.run(40)
    cluster.flushes_at_once = False
    client.ask(p.BindQueue(client.next(), "replicated", "events", "key"))
    publish(publisher, "key", "events")
    cluster.flushes_at_once = True
    cluster.run(10)
    assert depths(client)["replicated"] == 2


def test_crashed_leader_is_replaced_within_tenths_of_a_second(cluster):
    leader = cluster.leader_of(SHARD)
    crash(cluster, leader)
    assert ms_until(cluster, lambda: cluster.has_other_leader(leader)) <= 300


@pytest.mark.parametrize("jump_ms", [-HOUR_MS, 0, HOUR_MS])
def test_clock_jump_does_not_affect_elections(cluster, jump_ms):
    leader, term = cluster.leader_of(SHARD), cluster.leader_replica(SHARD).raft.term
    cluster.clocks |= dict.fromkeys(cluster.followers(), TODAY_MS + jump_ms)
    cluster.run(5)
    assert cluster.leader_replica(SHARD).raft.term == term
    del cluster.engines[leader]
    assert 500 <= ms_until(cluster, lambda: cluster.has_other_leader(leader)) <= 2000


@pytest.mark.parametrize("jump_ms", [-HOUR_MS, 0, HOUR_MS])
def test_clock_jump_does_not_affect_grace_period(cluster, client, jump_ms):
    sessions = cluster.leader_replica(0).machine[MetadataMachine].registry
    cluster.lose(client.node, client.identity)
    cluster.clocks = dict.fromkeys(NODES, TODAY_MS + jump_ms)
    assert 5000 <= ms_until(cluster, lambda: client.session not in sessions) <= 6000


@pytest.mark.slow
@pytest.mark.parametrize("offset_ms", [-4000, 0, 4000])
def test_leader_clock_shifts_etas(cluster, client, offset_ms):
    cluster.clocks[cluster.leader_of(SHARD)] += offset_ms
    publish(client, "replicated", not_before_ms=TODAY_MS + cluster.now_ms + 10_000)
    assert ms_until(cluster, lambda: depths(client)["replicated"] == 2) == 10_000 - offset_ms


@pytest.mark.parametrize(("ahead_ms", "expected_ms"), [(0, TTL_MS + 2000), (20_000, 22_000)])
def test_correcting_leader_clock_extends_delay_of_lost_lock(cluster, ahead_ms, expected_ms):
    holder, waiter = cluster.join("n1"), cluster.join("n2")
    cluster.clocks[cluster.leader_of(SHARD)] += ahead_ms
    holder.open()
    assert holder.acquire(delay_ms=2000)[0] == LockOutcome.GRANTED
    waiter.open(60_000)
    waiter.acquire()
    cluster.clocks = dict.fromkeys(NODES, TODAY_MS)
    assert expected_ms <= ms_until(cluster, lambda: waiter.news) <= expected_ms + 200
    assert waiter.news[0][1] == LockOutcome.GRANTED
