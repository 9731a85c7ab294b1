"""Tests for asking clients to resync with a shard's leader after frames were lost."""

import pytest

from broker import protocol as p
from broker.wire.peers import Leads
from tests.broker.three_nodes import ThreeNodes, drop_records, hello


@pytest.mark.parametrize("is_announced", [True, False], ids=["announced", "announcement lost"])
@pytest.mark.parametrize("direction", ["from the leader", "to the leader"])
def test_lost_frame_resyncs_the_shards_of_a_new_leader(is_announced, direction):
    cluster = ThreeNodes(shards=3)
    cluster.send(hello())
    led = {cluster.leader_of(number): number for number in range(3)}
    moved, lose = led["n3"], []

    def on_frame(source, target, frame):
        if (source, target) in lose:
            lose.clear()
            return b""
        if (source, target) == ("n2", "n1") and not is_announced:
            return drop_records(frame, lambda record: isinstance(record, Leads))
        return frame

    cluster.on_frame = on_frame
    cluster.leader_replica(moved).raft.transfer_leader(cluster.leader_replica(led["n2"]).raft.id)
    cluster.run(5)
    assert cluster.leader_of(moved) == "n2"
    cluster.told = []
    lose.append(("n2", "n1") if direction == "from the leader" else ("n1", "n2"))
    cluster.run(20)
    resyncs = [(each.shard, each.term) for each in cluster.told if type(each) is p.Resync]
    assert sorted(resyncs) == sorted([(led["n2"], 1), (moved, 2)])
