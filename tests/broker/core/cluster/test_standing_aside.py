"""Tests for clusters in which a minority is out of disk space or memory.

`SmallDisks` also fails each test in which a node writes more than its disk holds.
"""

import pytest
from msgspec.structs import astuple, replace

from broker import protocol as p
from broker.core.cluster.members.changes import OK
from broker.core.cluster.write_budget import WriteBudget
from broker.health.observations import observe
from broker.services.results.machine import ResultMachine
from broker.wire.peers import Cause, Groups, RaftRecord, decode_peer_frame, encode_peer_frame
from broker.wire.pressure import DISK, MEMORY, STORE, Gauge
from raftlog.memory_store import MemoryGroup
from raftlog.messages import AppendRequest, Entry
from tests.broker.core.cluster.membership import ask
from tests.broker.core.cluster.rebuilding import (
    rebuild,
    request_rebuild,
    start_rebuild,
    wait_until_whole,
)
from tests.broker.core.cluster.slow_disks import TICKS_PER_S
from tests.broker.publishers import producer
from tests.broker.small_disks import BODY, CAPACITY, RESERVE, SmallDisks, fill, publish, rejection
from tests.broker.three_nodes import NODES, drop_records

FIVE = (*NODES, "n4", "n5")
MIB = 1 << 20


def started(**settings):
    """Return a cluster with plenty of space, except for the usual 20 MiB on n3, and a client."""
    cluster = SmallDisks(**settings)
    cluster.leave_all_free(100, set(cluster.engines) - {"n3"})
    client = producer(cluster)
    cluster.run(2 * TICKS_PER_S)
    return cluster, client


def aside(cluster):
    return sorted(name for name, engine in cluster.engines.items() if engine.pressure.aside_text)


def wait_until_aside(cluster, *names, seconds=20):
    cluster.run_until(lambda: aside(cluster) == list(names), seconds * TICKS_PER_S)


def fill_n3(cluster, reserves=0.9):
    cluster.leave_free("n3", reserves)
    wait_until_aside(cluster, "n3")


def times_aside(cluster, name="n3"):
    return sum(f"node {name} stands aside because" in line for line in cluster.logs)


def memory(used_percent):
    free = (100 - used_percent) * MIB
    return [Gauge(resource=MEMORY, capacity=100 * MIB, free=free, reserve=25 * MIB)]


def put_results(client):
    for key in range(20):
        client.call(lambda s, k=key: p.PutResult(s, f"celery-task-meta-{k}", BODY, 3_600_000, True))


def result_count(cluster, name="n1"):
    return len(cluster.engines[name].shards[1].machine[ResultMachine])


def overfill(cluster, client):
    """Publish more than n3 can hold, after small messages that could mislead a size estimate."""
    client.send(*(publish(body=b"")(client.next()) for _ in range(40)))
    for number in range(60):
        client.call(publish(body=10 * BODY, task="t", id=str(number)))
        cluster.run(1)


def purge(client):
    client.call(lambda seq: p.PurgeQueue(seq, "q"))


def warnings(cluster, at="n1"):
    signs = {name: engine.status().signs for name, engine in cluster.engines.items()}
    found = observe(cluster.engines[at].status(), signs, 2, {}).warnings
    return {astuple(key)[:2]: each.severity for key, each in found.items()}


@pytest.mark.parametrize("resource", ["disk", "memory"])
@pytest.mark.parametrize("leads", [False, True])
def test_one_full_node_rejects_and_evicts_nothing_and_returns_with_space(resource, leads):
    cluster, client = started(no_auto_repair=leads)  # the setting only prevents rebuilds
    put_results(client)
    cluster.transfer("n3" if leads else "n2")
    cluster.more_gauges["n3"] = memory(90 if resource == "memory" else 10)
    cluster.leave_free("n3", 0.1 if resource == "disk" else 9)
    for _ in range(30):
        client.call(publish())
        cluster.run(5)
    is_ready, reason = cluster.engines["n3"].readiness()
    assert not is_ready and reason.startswith(f"node n3 stands aside because its {resource}")
    assert resource == "disk" or reason.endswith("would leave 37.5 MiB free")
    for name, engine in cluster.engines.items():
        assert (engine.pressure.rejection, engine.status().failures_tolerated) == ("", 0)
        assert not engine.pressure.expedites and not engine.pressure.is_disk_critical
        assert warnings(cluster, name)["RaftMQNodeStandsAside", "n3"] == "critical"
    cluster.more_gauges["n3"] = memory(65)
    cluster.leave_free("n3", 4)
    wait_until_whole(cluster)
    cluster.run_until(lambda: cluster.engines["n3"].status().queues[0].ready == 30)
    assert (result_count(cluster, "n3"), times_aside(cluster)) == (20, 1)


@pytest.mark.parametrize("other", ["full", "out of memory", "down"])
def test_full_node_rejects_publishes_unless_both_others_can_cover(other):
    cluster, client = started()
    if other == "down":
        del cluster.engines["n2"]
    cluster.run(4 * TICKS_PER_S)
    cluster.more_gauges["n2"] = memory(73 if other == "out of memory" else 10)
    cluster.leave_all_free(0.9, ["n2", "n3"] if other == "full" else ["n3"])
    cluster.run(4 * TICKS_PER_S)
    assert rejection(client, publish()) and cluster.engines["n3"].pressure.rejection
    assert not times_aside(cluster) and not times_aside(cluster, "n2")


@pytest.mark.slow
def test_equal_disks_fill_up_together_and_accept_a_purge():
    cluster = SmallDisks()
    client = producer(cluster)
    fill(client)
    cluster.leave_all_free(0.05)
    cluster.run(2 * TICKS_PER_S)
    client.send(*(p.DeleteResult(client.next(), f"{key:0100}") for key in range(100)))
    purge(client)
    assert not any(times_aside(cluster, name) for name in NODES)


@pytest.mark.parametrize(("apart", "expected"), [(500 * MIB, []), (9000 * MIB, ["n3"])])
def test_large_disks_count_as_equal_unless_they_are_far_apart(apart, expected):
    cluster, _ = started()
    cluster.leave_all_free(50_000)
    full = Gauge(resource=STORE, capacity=100 << 30, free=60 * MIB, reserve=64 * MIB)
    other = replace(full, free=full.free + apart)
    cluster.more_gauges = {"n1": [other], "n2": [other], "n3": [full]}
    cluster.run(4 * TICKS_PER_S)
    assert aside(cluster) == expected


@pytest.mark.parametrize(("factor", "full"), [(3, ["n5"]), (5, ["n4", "n5"])])
def test_minority_of_each_shard_stands_aside_among_five_nodes(factor, full):
    cluster, _ = started(nodes=FIVE, shards=4, replication_factor=factor)
    queues = [f"q{number}" for number in range(12)]
    client = cluster.worker(queues=queues)
    cluster.leave_all_free(0.5, full)
    wait_until_aside(cluster, *full)
    assert not any(rejection(client, publish(queue)) for queue in queues)


@pytest.mark.slow
@pytest.mark.parametrize("leader", [pytest.param("n1", marks=pytest.mark.long), "n2"])
def test_needed_node_returns_and_causes_evictions_only_after_five_minutes(leader):
    cluster, client = started()
    put_results(client)
    fill_n3(cluster, 0.45)
    client.call(publish())
    cluster.transfer(leader)
    del cluster.engines["n2"]
    cluster.run(10 * TICKS_PER_S)
    assert rejection(client, publish()).startswith("node n3 has no room")
    purge(client)
    cluster.run(280 * TICKS_PER_S)
    assert result_count(cluster) == 20 and ("RaftMQResultsEvicted", "") not in warnings(cluster)
    cluster.run(30 * TICKS_PER_S)
    assert result_count(cluster) < 20 and warnings(cluster)["RaftMQResultsEvicted", ""] == "warning"


def test_node_returns_if_the_others_are_up_but_cannot_elect_a_leader():
    cluster, _ = started()
    fill_n3(cluster)
    cluster.on_frame = lambda source, target, frame: drop_records(
        frame, lambda record: source == "n2" and isinstance(record, RaftRecord)
    )
    cluster.start("n2"), cluster.start("n1")
    wait_until_aside(cluster)
    purge(producer(cluster))


def test_node_stands_aside_again_after_a_peer_restarts():
    cluster, client = started()
    fill_n3(cluster)
    del cluster.engines["n2"]
    cluster.engines["n3"].peer_reset("n2")
    wait_until_aside(cluster, seconds=1)
    cluster.start("n2")
    wait_until_aside(cluster, "n3")
    client.call(publish())


def test_restarted_node_keeps_its_reserve():
    cluster, client = started()
    fill_n3(cluster, 1.2)
    overfill(cluster, client)
    cluster.start("n3")
    wait_until_aside(cluster, "n3")
    assert cluster.free("n3") > 0.9 * RESERVE


def test_node_waits_longer_after_a_relapse():
    cluster, _ = started()
    for seconds in (5, 10):
        fill_n3(cluster)
        since_ms = cluster.now_ms
        cluster.leave_free("n3", 5)
        wait_until_aside(cluster)
        assert cluster.now_ms - since_ms == 1000 * seconds


@pytest.mark.parametrize("leader", ["n2", "n3"])
def test_message_that_only_the_majority_can_store_is_confirmed(leader):
    cluster, client = started()
    cluster.transfer(leader)
    cluster.leave_free("n3", 2.5)
    client.call(publish(body=bytes(3 * RESERVE)))
    wait_until_aside(cluster, "n3")


def test_slow_follower_drops_what_it_cannot_store():
    cluster, client = started()
    cluster.transfer("n2")
    cluster.leave_free("n3", 2)
    cluster.delay_ms["n3"] = 600
    overfill(cluster, client)
    wait_until_aside(cluster, "n3")


@pytest.mark.slow
@pytest.mark.parametrize("source", ["clients", "log", "snapshot"])
def test_node_that_is_full_of_deleted_data_is_rebuilt(source):
    cluster, client = started(log_bytes_max=MIB if source == "snapshot" else 64 * MIB)
    if source != "clients":
        del cluster.engines["n3"]
        cluster.run(4 * TICKS_PER_S)
    overfill(cluster, client)
    engine = cluster.engines.get("n3") or cluster.start("n3")
    cluster.run(40 * TICKS_PER_S)
    assert (aside(cluster), times_aside(cluster), engine.due_rebuild) == (["n3"], 1, None)
    assert bool(engine.counters.snapshot_bytes_received) == (source == "snapshot")
    purge(client)
    cluster.run_until(lambda: engine.due_rebuild is Cause.FULL, 60 * TICKS_PER_S)
    rebuild(cluster, "n3", Cause.FULL)
    assert cluster.free("n3") > CAPACITY / 2


@pytest.mark.slow
def test_node_with_room_is_rebuilt_if_it_keeps_starving():
    cluster, client = started()
    for _ in range(12):
        client.call(publish(body=bytes(MIB)))
    client.call(publish(body=bytes(7 * MIB)))
    wait_until_aside(cluster, "n3")
    client.call(lambda seq: p.Consume(seq, 1, "q", 12))
    client.settle(client.deliveries())
    cluster.run_until(lambda: cluster.engines["n3"].due_rebuild is Cause.FULL, 90 * TICKS_PER_S)
    assert times_aside(cluster) == 2
    rebuild(cluster, "n3", Cause.FULL)


@pytest.mark.slow
def test_snapshot_is_not_loaded_without_the_memory_for_it():
    cluster, client = started(replay_commands_max=100)
    cluster.cut_off("n3")
    cluster.run(4 * TICKS_PER_S)
    small = Gauge(resource=MEMORY, capacity=200_000, free=200_000, reserve=50_000)
    cluster.more_gauges["n3"] = [small]
    for _ in range(3):
        client.send(*(publish(body=b"")(client.next()) for _ in range(4000)))
        cluster.run(5)
    cluster.run(4 * TICKS_PER_S)
    cluster.start("n1"), cluster.start("n2")  # so that the compacted entries are not in memory
    cluster.run(4 * TICKS_PER_S)
    engine = cluster.engines["n3"]
    cluster.heal()
    wait_until_aside(cluster, "n3")
    assert engine.counters.snapshot_bytes_received and not engine.counters.snapshots_received


@pytest.mark.slow
def test_snapshot_is_refused_if_its_bodies_fit_but_their_pages_do_not():
    cluster, client = started(replay_commands_max=100, log_bytes_max=1 << 16)
    del cluster.engines["n3"]
    cluster.run(4 * TICKS_PER_S)
    client.send(*(publish(body=bytes(1400))(client.next()) for _ in range(300)))
    cluster.run(4 * TICKS_PER_S)
    cluster.start("n1"), cluster.start("n2")  # so that the compacted entries are not in memory
    cluster.run(4 * TICKS_PER_S)
    cluster.more_gauges["n3"] = [Gauge(resource=DISK, capacity=MIB, free=MIB, reserve=1000)]
    engine = cluster.start("n3")
    wait_until_aside(cluster, "n3")
    assert not engine.counters.snapshots_received


@pytest.mark.slow
def test_size_of_new_replica_counts_whole_pages():
    cluster, client = started()
    client.send(*(publish(body=bytes(1400))(client.next()) for _ in range(512)))
    fill_n3(cluster)
    cluster.run(20 * TICKS_PER_S)
    assert "the live data (2 MiB)" in cluster.engines["n3"].pressure.aside_text


@pytest.mark.slow
def test_node_that_is_needed_keeps_a_margin_in_each_burst(monkeypatch):
    cluster, _ = started()
    del cluster.engines["n2"]
    cluster.run(4 * TICKS_PER_S)
    cluster.more_gauges["n3"] = [Gauge(resource=DISK, capacity=MIB, free=8000, reserve=9000)]
    budgets = []
    monkeypatch.setattr(WriteBudget, "reset", lambda _, now_ms, left, size: budgets.append(left))
    cluster.run(2)
    assert min(budgets) == 7500


def edit_announcements(cluster, edit):
    def on_frame(source, target, data):
        frame = decode_peer_frame(data)
        records = [edit(each) if isinstance(each, Groups) else each for each in frame.records]
        return encode_peer_frame(replace(frame, records=records))

    cluster.on_frame = on_frame


def with_terms(**fields):
    def edit(groups):
        terms = {number: (replace(each[-1], **fields),) for number, each in groups.terms.items()}
        return replace(groups, terms=terms)

    return edit


OBSTACLES = {
    "setting": lambda groups: groups,
    "other program": lambda groups: groups,
    "lagging copy": lambda groups: replace(groups, caught_up={}),
    "fork": with_terms(term=99, index=1),
    "forgotten terms": with_terms(term=99, index=10**6),
}


@pytest.mark.slow
@pytest.mark.parametrize("obstacle", OBSTACLES)
def test_full_node_keeps_its_data_if_a_rebuild_is_unsafe_or_useless(obstacle):
    cluster, client = started(no_auto_repair=obstacle == "setting")
    if obstacle == "other program":
        fill_n3(cluster)
    overfill(cluster, client)
    wait_until_aside(cluster, "n3")
    edit_announcements(cluster, OBSTACLES[obstacle])
    purge(client)
    cluster.run(60 * TICKS_PER_S)
    engine = cluster.engines["n3"]
    assert (engine.due_rebuild, bool(engine.fork)) == (None, obstacle == "fork")


@pytest.mark.slow
def test_two_full_nodes_of_five_are_rebuilt_in_turn():
    cluster, client = started(nodes=FIVE, replication_factor=5)
    cluster.foreign["n4"] = 0
    overfill(cluster, client)
    wait_until_aside(cluster, "n3", "n4")
    purge(client)
    for name in ("n3", "n4"):
        cluster.run(45 * TICKS_PER_S)
        assert [each.node for each in cluster.engines.values() if each.due_rebuild] == [name]
        start_rebuild(cluster, name, Cause.FULL)
    wait_until_whole(cluster, tolerated=2)


@pytest.mark.slow
def test_node_drops_replicas_that_move_away_while_it_stands_aside():
    cluster, _ = started(nodes=FIVE, shards=4)
    fill_n3(cluster)
    engine = cluster.engines["n3"]
    assert len(engine.shards) > 1
    assert ask(cluster, "remove", "n3")[0] == OK
    cluster.run_until(lambda: list(engine.shards) == [0])


@pytest.mark.parametrize(("left", "count"), [(4095, 0), (4096, 1), (12_287, 2), (12_288, 3)])
def test_append_is_cut_to_the_entries_that_fit(left, count):
    entries = tuple(Entry(index, 1, 0, bytes(1400)) for index in (1, 2, 3))
    budget = WriteBudget()
    budget.reset(0, left, 0)
    prefix = budget.take_prefix(1, AppendRequest(1, 2, 1, 0, 0, 3, entries), 4096)
    assert (prefix.entries if prefix else ()) == entries[:count]
    assert (budget.left, budget.is_refusing) == (left - 4096 * count, not count)


@pytest.mark.parametrize(("page_bytes", "factor"), [(4096, 1), (16_384, 2)])
def test_size_of_a_copy_follows_the_page_size(monkeypatch, page_bytes, factor):
    monkeypatch.setattr(MemoryGroup, "page_bytes", page_bytes)
    cluster = SmallDisks(shards=2)
    producer(cluster).call(publish(body=bytes(1 << 20)))
    sizes = cluster.engines["n1"]._cluster.placement.shard_sizes
    cluster.run_until(lambda: 1 in sizes and sizes[1].bytes > 1 << 20)
    assert sizes[1].bytes == pytest.approx(factor << 20, rel=0.1)


@pytest.mark.slow
def test_full_node_does_not_report_lost_majority_to_node_that_needs_rebuild():
    cluster, _ = started(nodes=FIVE, replication_factor=5)
    fill_n3(cluster)
    del cluster.engines["n5"]
    assert request_rebuild(cluster, "n5", at="n3").text == ""
    assert not cluster.engines["n3"].status().rebuilds
    assert request_rebuild(cluster, "n5", at="n1").charter.incarnation == 1
