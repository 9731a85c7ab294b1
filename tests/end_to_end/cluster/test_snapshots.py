"""Tests for nodes that catch up by snapshot because the log was compacted meanwhile."""

import shutil
from collections.abc import Iterator
from pathlib import Path
from typing import NamedTuple

import pytest

from broker.client import Client, Delivery
from broker.wire.placement import preferred_leader, replicas_of
from tests.end_to_end.cluster.members import add, done, wait_settled
from tests.end_to_end.traffic import Publisher, assert_each_once, receive
from tests.support.cluster import Cluster, ClusterNode, eventually

BODY_BYTES = 3000
BACKLOG = 3000
REPLAY_COMMANDS_MAX = 400
COVERED = BACKLOG - REPLAY_COMMANDS_MAX
"""Minimum number of backlog messages that arrive by snapshot. See `lag`."""

BYTES_PER_S = 2_000_000
SLOW_BYTES_PER_S = 1_000_000
"""At this rate a third arrives in 3 s, which leaves 5 s to interrupt the transfer."""

CALM_ELECTION_TICKS = 60
"""An election timeout of 3 s, longer than any pause caused by a busy machine."""

QUEUE = "backlog"

pytestmark = [pytest.mark.slow, pytest.mark.timeout(240)]


@pytest.fixture
def settings() -> dict[str, str]:
    """Settings for short logs and for snapshots that take several seconds."""
    return {
        "RAFTMQ_REPLAY_COMMANDS_MAX": str(REPLAY_COMMANDS_MAX),
        "RAFTMQ_LOG_BYTES_MAX": "100000",
        "RAFTMQ_SNAPSHOT_BYTES_PER_S": str(BYTES_PER_S),
        "RAFTMQ_SNAPSHOT_PART_BYTES": "50000",
        "RAFTMQ_AUDIT_MS": "500",
    }


@pytest.fixture
def cluster(tmp_path: Path, settings: dict[str, str]) -> Iterator[Cluster]:
    with Cluster(tmp_path, settings=settings) as cluster:
        cluster.wait_settled()
        yield cluster


@pytest.fixture
def calm_cluster(tmp_path: Path, settings: dict[str, str]) -> Iterator[Cluster]:
    """A cluster with an election timeout of several seconds."""
    settings["RAFTMQ_ELECTION_TICKS"] = str(CALM_ELECTION_TICKS)
    with Cluster(tmp_path, settings=settings) as cluster:
        cluster.wait_settled()
        yield cluster


class LaggingNode(NamedTuple):
    """A stopped node and the part of the log that it is missing."""

    node: ClusterNode
    shard: int
    covered: int  #: all other nodes have compacted the shard's log through this index


def fill(cluster: Cluster, numbers: range) -> None:
    """Publish numbered messages and wait for all confirms."""
    with Client(cluster.url) as client:
        client.declare_queue(QUEUE)
        for number in numbers:
            client.publish_nowait(b"%d " % number + bytes(BODY_BYTES), routing_key=QUEUE)
        client.flush()


def drain(cluster: Cluster, count: int) -> None:
    """Consume all messages and assert that each arrives once and in order."""
    numbers = []
    with Client(cluster.url) as client:
        channel = client.channel()
        channel.set_prefetch(200)
        channel.consume(QUEUE)
        while len(numbers) < count:
            event = client.next_event(timeout=20.0)
            assert isinstance(event, Delivery), f"{event} after {len(numbers)} of {count}"
            numbers.append(int(event.payload.split(b" ")[0]))
            event.ack()
        channel.close()
    assert numbers == list(range(count))


def shard_of(cluster: Cluster, node: ClusterNode, number: int):  # type: ignore[no-untyped-def]
    return next(shard for shard in cluster.status(node).shards if shard.shard == number)


def lag(cluster: Cluster) -> LaggingNode:
    """Kill the preferred leader of the queue's shard and publish a backlog without it.

    On return, the other nodes' logs start after the first `COVERED` messages, so all of these must
    arrive by snapshot. It would not be enough to wait until the logs start after the node's last
    entry. The leader retains the entries that a member is missing until the member has been silent
    for several seconds, so its log may start right there. Applying `REPLAY_COMMANDS_MAX` more
    commands forces a checkpoint that covers everything before them.
    """
    fill(cluster, range(100))
    number = cluster.queue(QUEUE).shard
    absent = cluster.node(preferred_leader(replicas_of(number, [n.id for n in cluster.nodes], 3)))
    cluster.wait_caught_up()
    cluster.kill(absent)
    fill(cluster, range(100, COVERED))
    covered = shard_of(cluster, cluster.leader_of(number), number).last
    fill(cluster, range(COVERED, BACKLOG))

    def compacted() -> bool:
        return all(shard_of(cluster, node, number).first > covered for node in cluster.responsive)

    eventually(compacted, 60, f"the log of shard {number} to begin after {covered}")
    return LaggingNode(absent, number, covered)


def received(node: ClusterNode) -> float:
    return node.metric("raftmq_snapshot_bytes_received_total")


def wait_received(node: ClusterNode, size: float) -> None:
    eventually(lambda: received(node) >= size, 30, f"{size:g} bytes of a snapshot at {node.id}")


def wait_installed(cluster: Cluster, away: LaggingNode) -> None:
    """Wait until the node's log starts after the entries that it was missing."""

    def installed() -> bool:
        if away.node.http("/ready")[0] == 0:
            return False  # not responding yet
        return shard_of(cluster, away.node, away.shard).first > away.covered

    eventually(installed, 60, f"the snapshot to be installed on {away.node.id}")


def elections(cluster: Cluster) -> dict[str, float]:
    return {node.id: node.metric("raftmq_elections_total") for node in cluster.running}


def wait_equal(cluster: Cluster, node: ClusterNode) -> None:
    """Wait until new consistency audits find the node's state equal to its peers'."""
    before = node.metric("raftmq_audits_equal_total")
    fill(cluster, range(BACKLOG, BACKLOG + 10))  # give all replicas something to apply
    eventually(lambda: node.metric("raftmq_audits_equal_total") >= before + 2, 20, "equal states")
    assert all(each.metric("raftmq_audits_different_total") == 0 for each in cluster.running)


@pytest.mark.long
def test_lagging_node_catches_up_by_snapshot_under_load(calm_cluster: Cluster) -> None:
    cluster = calm_cluster
    with Publisher(cluster.url, "work") as publisher:
        publisher.wait_more(20)
        away = lag(cluster)
        absent = away.node
        cluster.wait_balanced()  # otherwise a leadership transfer would count as an election
        before = elections(cluster)
        cluster.restart(absent)
        wait_received(absent, 1_000_000)
        assert absent.http("/ready")[0] == 503
        publisher.wait_more(50)
        wait_installed(cluster, away)
        after = elections(cluster)
        assert {id: after[id] for id in before} == before, "heartbeats did not wait for the parts"
        wait_equal(cluster, absent)
        # Kill each other node in turn, to prove that the restored node has all the data.
        for other in [node for node in cluster.nodes if node is not absent]:
            cluster.wait_ready(60)
            cluster.wait_caught_up(60)
            cluster.kill(other)
            publisher.wait_more(20)
            cluster.restart(other)
        cluster.wait_ready(60)
    assert_each_once(receive(cluster.url, "work", publisher.confirmed), publisher.confirmed)
    eventually(
        lambda: cluster.leader_of(away.shard) is absent,
        30,
        "the shard to go back to where it belongs",
    )
    drain(cluster, BACKLOG + 10)  # these bodies came from the snapshot


def test_snapshot_transfer_resumes_after_receiver_is_killed(cluster: Cluster) -> None:
    away = lag(cluster)
    absent, total = away.node, BACKLOG * BODY_BYTES
    cluster.settings["RAFTMQ_SNAPSHOT_BYTES_PER_S"] = str(SLOW_BYTES_PER_S)
    cluster.restart(absent)
    wait_received(absent, total / 3)
    first = received(absent)
    cluster.kill(absent)
    assert first < COVERED * BODY_BYTES * 0.9, "too fast to be killed in the middle"
    cluster.settings["RAFTMQ_SNAPSHOT_BYTES_PER_S"] = str(BYTES_PER_S)
    cluster.restart(absent)
    wait_installed(cluster, away)
    second = received(absent)
    assert second < 1.1 * total - first, (total, first, second)
    wait_equal(cluster, absent)
    cluster.wait_caught_up(60)
    eventually(lambda: cluster.leader_of(away.shard) is absent, 30, "the shard to come back")
    drain(cluster, BACKLOG + 10)


def test_snapshot_transfer_continues_from_new_leader_when_sender_is_killed(
    cluster: Cluster,
) -> None:
    """With two of three nodes left, nothing commits until this snapshot is installed."""
    away = lag(cluster)
    absent, total = away.node, BACKLOG * BODY_BYTES
    cluster.settings["RAFTMQ_SNAPSHOT_BYTES_PER_S"] = str(SLOW_BYTES_PER_S)
    cluster.restart(absent)
    wait_received(absent, total / 3)
    giver = cluster.node(shard_of(cluster, absent, away.shard).receiving)
    cluster.kill(giver)
    wait_installed(cluster, away)
    assert received(absent) < 1.1 * total, "bodies were taken over from the first giver"
    cluster.wait_ready(30)
    cluster.restart(giver)
    cluster.wait_ready(60)
    wait_equal(cluster, absent)
    drain(cluster, BACKLOG + 10)


def test_replacement_node_receives_all_data_by_snapshot(cluster: Cluster) -> None:
    """A node with a new name receives shard 0 and the backlog's shard under load."""
    with Publisher(cluster.url, "work") as publisher:
        publisher.wait_more(20)
        absent = lag(cluster).node
        shutil.rmtree(absent.data_dir)
        done(cluster, "remove", absent.id, "--yes")
        wait_settled(cluster)
        node = add(cluster, "n4")
        assert received(node) > COVERED * BODY_BYTES
        assert node.metric("raftmq_snapshots_received_total") >= 2
        publisher.wait_more(20)
        wait_equal(cluster, node)
        cluster.wait_caught_up(60)
        # Kill each other node in turn, so that the new node's data is needed.
        for other in [each for each in cluster.running if each is not node]:
            cluster.wait_ready(60)
            cluster.wait_caught_up(60)
            cluster.kill(other)
            publisher.wait_more(20)
            cluster.restart(other)
        cluster.wait_ready(60)
    assert_each_once(receive(cluster.url, "work", publisher.confirmed), publisher.confirmed)
    drain(cluster, BACKLOG + 10)
