"""Tests that a node keeps running during a slow disk write but confirms nothing early."""

import math

import pytest

from broker.core.cluster.disk_speed import HICCUP_US, WARY_MS, WRITES, DiskSpeed
from broker.health import run_health_checks
from broker.server.iteration import AHEAD_ENTRIES
from tests.broker.core.cluster.membership import spread
from tests.broker.core.cluster.slow_disks import TICKS_PER_S, cluster, elections
from tests.broker.publishers import Publisher, beats
from tests.broker.three_nodes import NODES


def test_slow_write_delays_only_confirms_of_own_shards() -> None:
    three_nodes = cluster()
    client, before = Publisher(three_nodes), elections(three_nodes)
    three_nodes.write_ms["n1"] = 1400
    own = client.publish("n1")
    assert client.is_confirmed(client.publish("n2"))
    three_nodes.run(27)
    assert beats(three_nodes)[-1].serving and not client.is_confirmed(own)
    three_nodes.run(1)
    assert client.is_confirmed(own) and elections(three_nodes) == before


def test_publish_is_not_confirmed_if_only_leader_has_written_it() -> None:
    three_nodes = cluster()
    client = Publisher(three_nodes)
    three_nodes.write_ms = {"n2": 1000, "n3": 1000}
    first, second = client.publish("n1"), client.publish("n1")
    three_nodes.run(19)
    assert not client.is_confirmed(first)
    three_nodes.run(20)
    assert client.is_confirmed(first) and not client.is_confirmed(second)
    three_nodes.run(1)
    assert client.is_confirmed(second)


def test_leader_does_not_apply_entries_before_writing_them() -> None:
    three_nodes = cluster()
    client = Publisher(three_nodes)
    number = client.shards["n1"]
    shard, storage = three_nodes.leader_replica(number), three_nodes.disks["n1"].storages[number]
    three_nodes.write_ms["n1"] = 500
    first, second = client.publish("n1"), client.publish("n1")
    three_nodes.run_until(lambda: client.is_confirmed(first))
    assert shard.applied == storage.last_index() < shard.raft.last_index
    assert not client.is_confirmed(second)
    three_nodes.run_until(lambda: client.is_confirmed(second))


def test_leader_replicates_bounded_number_of_entries_during_write() -> None:
    three_nodes = cluster()
    client = Publisher(three_nodes)
    number = client.shards["n1"]
    began = three_nodes.disks["n2"].storages[number].last_index()
    three_nodes.write_ms["n1"] = 500
    seqs = [client.publish("n1") for _ in range(2 * AHEAD_ENTRIES)]
    assert three_nodes.disks["n1"].storages[number].last_index() == began
    assert three_nodes.disks["n2"].storages[number].last_index() == began + AHEAD_ENTRIES
    three_nodes.run(TICKS_PER_S)
    assert all(map(client.is_confirmed, seqs)), "two writes take all of them"


def test_stalled_disk_moves_leaders_and_clients_to_other_nodes() -> None:
    three_nodes = cluster()
    client, stalled = Publisher(three_nodes), three_nodes.engines["n1"]
    three_nodes.write_ms["n1"] = math.inf
    client.publish("n1")
    client.publish("n2")
    three_nodes.run(2 * TICKS_PER_S)
    assert spread(three_nodes)[0] == 0 and sum(spread(three_nodes)) == 6
    (finding,) = run_health_checks(stalled.status())
    assert finding.text.startswith("Disk writes on node n1 take 19")
    three_nodes.run(3 * TICKS_PER_S)
    assert stalled.readiness() == (False, "a disk write on node n1 has been stalled for 4 s")
    assert not beats(three_nodes)[-1].serving and "a disk write" in beats(three_nodes)[-1].why
    three_nodes.run(3 * TICKS_PER_S)
    led = three_nodes.leader_replica(client.shards["n2"])
    assert led.raft.compactable_to() == led.applied, "n1 must not hold the log back"
    del three_nodes.write_ms["n1"]
    three_nodes.run_until(lambda: stalled.readiness()[0], ticks=3 * TICKS_PER_S)
    assert "n1: the stalled disk write on node n1 has completed" in three_nodes.logs


@pytest.mark.slow
def test_uniformly_slow_disks_cause_no_elections() -> None:
    three_nodes = cluster()
    client, before = Publisher(three_nodes), elections(three_nodes)
    three_nodes.write_ms = dict.fromkeys(NODES, 4000)
    for _ in range(3):
        seq = client.publish("n2")
        three_nodes.run_until(lambda seq=seq: client.is_confirmed(seq), ticks=161)
        assert all(engine.readiness()[0] for engine in three_nodes.engines.values())
    assert elections(three_nodes) == before


@pytest.mark.slow
def test_election_completes_when_vote_writes_exceed_timeout() -> None:
    three_nodes = cluster()
    client = Publisher(three_nodes)
    three_nodes.write_ms = dict.fromkeys(NODES, 4000)
    for _ in range(WRITES):
        client.publish("n3")
        three_nodes.run(4 * TICKS_PER_S)
    del three_nodes.engines["n3"]
    three_nodes.run_until(
        lambda: (
            all(engine.readiness()[0] for engine in three_nodes.engines.values())
            and any(e.shards[client.shards["n3"]].in_service for e in three_nodes.engines.values())
        ),
        ticks=60 * TICKS_PER_S,
    )


def test_writes_use_background_thread_during_and_after_high_disk_latency() -> None:
    disk = DiskSpeed(thread_us=2000)

    def after(*writes_us: int) -> bool:
        for taken_us in writes_us:
            disk.record_write(taken_us)
        return disk.wants_thread

    assert not after(300, 300, 300, 300, 300, 9000, 9000)
    assert after(2000) and after(300, 300) and not after(300)
    assert after(HICCUP_US) and after(*[300] * WRITES)
    disk.tick(WARY_MS)
    assert not after(300)
    disk = DiskSpeed(thread_us=0)
    assert after() and after(*[1] * WRITES)
