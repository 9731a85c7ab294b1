"""Tests for asking clients to resync with a shard's leader after frames were lost."""

import pytest

from broker import protocol as p
from broker.client.core import ClientCore
from broker.client.queues.deliveries import Consumer
from broker.client.queues.prefetch import ChannelWindow
from broker.client.session.calls import Call
from broker.core.cluster.leaders import Leaders
from broker.wire.peers import Leads
from tests.broker.lock_cluster import SHARD
from tests.broker.services.history.task_cluster import TaskCluster
from tests.broker.three_nodes import NODES, ThreeNodes, drop_records, hello


class Subscriber:
    """A real client core that consumes from the queue "q"."""

    def __init__(self, cluster, node):
        self.cluster, self.node, self.identity = cluster, node, b"subscriber"
        self.core = ClientCore(token=self.identity.ljust(16), lease_clock=lambda: cluster.now_ms)
        cluster.parties[self.identity] = self
        cluster.send_as(node, self.identity, self.core.hello())
        self.core.consuming.consume(Call(), Consumer(1, "q", None, "", ChannelWindow()))
        self.run(5)

    def receive(self, node, answers):
        self.core.receive(answers)

    def run(self, ticks):
        for _ in range(ticks):
            self.cluster.run(1)
            self.core.finish_turn()
            while operations := self.core.take(self.cluster.now_ms):
                self.cluster.send_as(self.node, self.identity, *operations)

    def received(self):
        return [bytes(each.message.payload) for each in self.core.consuming.events.queue]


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


def test_lost_frame_from_a_node_without_known_shards_resyncs_shard_0():
    sent = []
    leaders = Leaders(sent.append)
    leaders.record_leader(0, 4, "n1")
    leaders.record_leader(1, 7, "n1")
    sent.clear()
    leaders.resync_led_by("n2")
    assert sent == [p.encode_answer(p.Resync(0, 4))]


@pytest.mark.parametrize("earlier", [[], [b"0"]], ids=["first delivery", "later delivery"])
@pytest.mark.parametrize("nodes", [NODES, (*NODES, "n4", "n5")], ids=["replica", "no replica"])
def test_deliveries_stay_in_order_if_a_link_fails_during_an_election(nodes, earlier):
    cluster = TaskCluster(nodes=nodes)
    cluster.run(40)
    replicas = {name: e.shards[SHARD] for name, e in cluster.engines.items() if SHARD in e.shards}
    (old,) = [replica for replica in replicas.values() if replica.in_service]
    new, follower = [name for name, replica in replicas.items() if replica is not old]
    node = next((name for name in nodes if name not in replicas), follower)
    publisher = cluster.worker(new, queues=())
    publisher.call(lambda seq: p.DeclareQueue(seq, "q"))
    subscriber = Subscriber(cluster, node)

    def publish(*bodies):
        for body in bodies:
            publisher.call(lambda seq, body=body: p.Publish(seq, "", "q", False, 0, None, body))

    publish(*earlier)
    cluster.on_frame = lambda source, target, frame: (
        b"" if (source, target) == (new, node) else frame
    )
    old.raft.transfer_leader(replicas[new].raft.id)
    cluster.run_until(lambda: replicas[new].in_service)
    publish(b"1")
    cluster.heal()
    publish(b"2")
    subscriber.run(40)
    assert subscriber.received() == [*earlier, b"1", b"2"]
