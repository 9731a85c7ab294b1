"""Tests that failover after a crash does not wait for a timeout."""

import pytest

from broker import protocol as p
from tests.broker.lock_cluster import LockCluster
from tests.broker.three_nodes import NODES, hello


@pytest.fixture
def cluster():
    cluster = LockCluster()
    cluster.run(100)
    return cluster


def nodes_by_role(cluster):
    """Return the metadata shard's leader, followed by the other nodes."""
    return sorted(NODES, key=lambda node: node != cluster.leader_of(0))


def cut_link(cluster, *ends):
    cluster.on_frame = lambda source, target, frame: b"" if {source, target} == {*ends} else frame


def crash(cluster, node):
    del cluster.engines[node]
    for engine in cluster.engines.values():
        engine.peer_reset(node)


def has_leader(cluster):
    return any(engine.shards[0].in_service for engine in cluster.engines.values())


def connect(cluster, node):
    """Request a session, and return a function that reports whether it has been opened."""
    received = []
    cluster.on_client = lambda node, identity, answers: received.extend(answers)
    cluster.send_as(node, b"worker", hello())
    cluster.settle()
    return lambda: any(isinstance(answer, p.Welcome) for answer in received)


def test_leader_is_elected_as_soon_as_lagging_follower_detects_crash(cluster):
    leader, current, lagging = nodes_by_role(cluster)
    cut_link(cluster, leader, lagging)
    cluster.run_until(connect(cluster, leader))
    last = {node: engine.shards[0].raft.last_index for node, engine in cluster.engines.items()}
    assert last[lagging] < last[current]

    del cluster.engines[leader]
    cluster.engines[current].peer_reset(leader)
    cluster.run(6)
    assert not has_leader(cluster)
    cluster.engines[lagging].peer_reset(leader)
    cluster.run(1)
    assert has_leader(cluster)


def test_second_reset_overrides_late_frames_from_crashed_leader(cluster):
    leader, late = cluster.leader_of(0), []
    cluster.on_frame = lambda source, target, frame: late.append((target, frame)) or b""
    connect(cluster, leader)
    cluster.heal()
    crash(cluster, leader)
    for target, frame in late:
        cluster.engines[target].peer_frame(frame)
    cluster.run(6)
    assert not has_leader(cluster)
    for engine in cluster.engines.values():
        engine.peer_reset(leader)  # the attempt to reconnect was refused
    cluster.run(2)
    assert has_leader(cluster)


def test_election_does_not_use_crashed_node_as_relay(cluster):
    leader, *followers = nodes_by_role(cluster)
    cut_link(cluster, *followers)
    cluster.run(100)
    cluster.heal()
    crash(cluster, leader)
    cluster.run(6)
    assert has_leader(cluster)


def test_session_request_does_not_use_crashed_node_as_relay(cluster):
    leader, node, relay = nodes_by_role(cluster)
    cut_link(cluster, leader, node)
    cluster.run(100)
    cluster.heal()
    crash(cluster, relay)
    is_open = connect(cluster, node)
    cluster.run(6)
    assert is_open()


@pytest.mark.parametrize("ticks", range(6))
def test_waiting_client_gets_session_one_tick_after_election(cluster, ticks):
    """`ticks` covers every phase of the periodic retry."""
    cluster.run(ticks)
    leader, node, _ = nodes_by_role(cluster)
    crash(cluster, leader)
    is_open = connect(cluster, node)
    cluster.run_until(lambda: has_leader(cluster))
    cluster.run(1)
    assert is_open()


@pytest.mark.parametrize("is_detected", [True, False], ids=["killed", "frozen"])
def test_publisher_is_asked_to_retry_once_exclusive_queue_has_moved(cluster, is_detected):
    failed = next(node for node in NODES if node not in map(cluster.leader_of, (0, 1)))
    owner, publisher = cluster.join(failed), cluster.join(cluster.leader_of(0))
    owner.ask(p.DeclareQueue(owner.next(), "events", exclusive=True))
    if is_detected:
        crash(cluster, failed)
    else:
        del cluster.engines[failed]
    publisher.heard.clear()
    publish = p.Publish(publisher.next(), "", "events", False, 0, None, b"heartbeat")
    publisher.ask(publish)

    def retry_requests():
        return sum(isinstance(each, p.Resync) and each.shard == 0 for each in publisher.heard)

    cluster.run(10 if is_detected else 45)
    assert not publisher.answers and retry_requests() == 0
    owner.node, owner.heard = publisher.node, []
    owner.connect()
    cluster.run(6)
    assert retry_requests() == 1
    publisher.ask(publish)
    assert owner.ask(p.DeclareQueue(owner.next(), "events", passive=True))[1] == 1
    cluster.run(20)
    assert retry_requests() == 1
