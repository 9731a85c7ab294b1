"""Tests that rebalancing spreads replicas evenly and never reduces the replica count."""

import pytest

from broker import protocol as p
from broker.core.cluster.members.changes import OK
from broker.core.cluster.snapshots.copy_size import copied_bytes
from tests.broker.core.cluster.membership import ask, leader, promote, settled, start_new
from tests.broker.three_nodes import NODES, ThreeNodes, hello, write_older_logs

SHARDS = 5  #: Hashing gives four nodes 2, 3, 3 and 4 replicas, not counting shard 0.
COPIES = 3


def older_cluster(shards: int, *more: str) -> ThreeNodes:
    """Return a cluster with the replica placement of releases before 0.2.0."""
    with pytest.MonkeyPatch.context() as patch:
        write_older_logs(patch)
        return settled(shards, nodes=(*NODES, *more))


def is_settled(three_nodes: ThreeNodes) -> bool:
    return all(engine.members().settled for engine in three_nodes.engines.values())


def replica_counts(three_nodes: ThreeNodes) -> list[int]:
    """Return the sorted replica counts of the nodes, not counting shard 0."""
    return sorted(len(node.votes) - 1 for node in three_nodes.engines["n2"].members().nodes)


def last_indexes(three_nodes: ThreeNodes, number: int) -> list[int]:
    """Return the last log index of each replica of a shard."""
    shards = [engine.shards.get(number) for engine in three_nodes.engines.values()]
    return [shard.storage.last_index() for shard in shards if shard is not None]


@pytest.mark.slow
def test_rebalance_survives_leader_restarts_and_keeps_replica_count() -> None:
    three_nodes = older_cluster(SHARDS, "n4")
    assert replica_counts(three_nodes) == [2, 3, 3, 4]
    (move,) = three_nodes.engines["n3"].members().uneven
    assert (len(move.comes), len(move.goes)) == (1, 1)
    before = {number: min(last_indexes(three_nodes, number)) for number in range(1, SHARDS)}

    assert ask(three_nodes, "rebalance", "")[0] == OK
    assert not is_settled(three_nodes)
    for name in {leader(three_nodes), leader(three_nodes, move.shard)} - {"n4"}:
        three_nodes.start(name)
    for _ in range(400):
        three_nodes.run(1)
        for number, index in before.items():
            assert sum(last >= index for last in last_indexes(three_nodes, number)) >= COPIES
    assert is_settled(three_nodes)
    assert replica_counts(three_nodes) == [3, 3, 3, 3]

    version = three_nodes.engines["n1"].members().version
    assert ask(three_nodes, "rebalance", "")[0] == OK
    for name in NODES:
        three_nodes.start(name)
    three_nodes.run(200)
    assert (three_nodes.engines["n1"].members().version, replica_counts(three_nodes)) == (
        version,
        [3, 3, 3, 3],
    )


def test_new_cluster_is_balanced_once_its_last_node_starts() -> None:
    three_nodes = ThreeNodes(shards=6, nodes=("n1", "n2", "n3", "n4", "n5"), without=("n5",))
    three_nodes.run_until(lambda: is_settled(three_nodes))
    three_nodes.run(100)
    assert (three_nodes.engines["n2"].members().version, replica_counts(three_nodes)) == (
        1,
        [2, 2, 3, 4, 4],
    )
    three_nodes.start("n5")
    three_nodes.run_until(
        lambda: three_nodes.engines["n5"].members().version == 2 and is_settled(three_nodes)
    )
    assert replica_counts(three_nodes) == [3, 3, 3, 3, 3]


def test_growing_cluster_is_balanced_as_soon_as_one_node_is_added() -> None:
    three_nodes = settled(SHARDS)
    ask(three_nodes, "add", "n4", 4)
    start_new(three_nodes, "n4", 4)
    promote(three_nodes, "n4")
    three_nodes.run_until(lambda: is_settled(three_nodes))
    assert replica_counts(three_nodes) == [3, 3, 3, 3]


@pytest.mark.slow
def test_cluster_created_by_older_version_is_not_rebalanced_automatically() -> None:
    three_nodes = older_cluster(6, "n4", "n5")
    for name in tuple(three_nodes.engines):
        three_nodes.start(name)
    three_nodes.run(200)
    assert (three_nodes.engines["n2"].members().version, replica_counts(three_nodes)) == (
        1,
        [2, 2, 3, 4, 4],
    )


@pytest.mark.slow
def test_replica_size_reflects_live_message_bodies() -> None:
    three_nodes = ThreeNodes(shards=2, replay_commands_max=10, log_bytes_max=1 << 16)
    three_nodes.send(hello())
    three_nodes.send(p.DeclareQueue(1, "q"))
    shard = three_nodes.leader_replica(1)
    empty = copied_bytes(shard)
    for seq in range(2, 402):
        three_nodes.send(p.Publish(seq, "", "q", False, 0, None, b"x" * 1000))
    three_nodes.run(400)
    assert shard.storage.first_index() > 1, "all bodies are in the log"
    assert 400_000 < copied_bytes(shard) - empty < 600_000
