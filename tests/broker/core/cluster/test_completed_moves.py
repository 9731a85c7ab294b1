"""Tests that a shard no longer needs its former voters once a move is reported as complete."""

from broker.config import raft_id
from broker.core.cluster.members.changes import OK
from broker.wire.peers import RaftRecord
from tests.broker.core.cluster.membership import ask, is_settled, leader, settled
from tests.broker.three_nodes import drop_records


def test_shard_survives_loss_of_only_node_that_saw_its_move_commit() -> None:
    cluster = settled(nodes=("n1", "n2", "n3", "n4"), audit_ms=600_000)
    cluster.run_until(lambda: is_settled(cluster))
    first = leader(cluster, 1)
    raft = cluster.engines[first].shards[1].raft
    leaving = max(n for n in cluster.engines if n != first and raft_id(n) in raft.membership.voters)

    def hide_commit(source: str, target: str, frame: bytes) -> bytes:
        voters = (*raft.membership.voters, *raft.membership.outgoing)
        if source != first or raft_id(leaving) in voters:
            return frame
        return drop_records(frame, lambda each: type(each) is RaftRecord and each.group == 1)

    cluster.on_frame = hide_commit
    assert ask(cluster, "remove", leaving, at=first)[0] == OK
    cluster.run_until(lambda: cluster.engines[leaving].verdict is not None)
    del cluster.engines[first], cluster.engines[leaving]

    cluster.run_until(lambda: any(each.shards[1].in_service for each in cluster.engines.values()))
