"""Clients that publish to an in-process cluster."""

from broker import protocol as p
from tests.broker.core.cluster.slow_disks import TICKS_PER_S
from tests.broker.three_nodes import NODES, ThreeNodes, hello


class Publisher:
    """A client of n1 that has one queue led by each node."""

    def __init__(self, three_nodes: ThreeNodes) -> None:
        self._three_nodes, self._seq = three_nodes, 0
        self.queues: dict[str, str] = {}  #: keyed by leader node
        self.shards: dict[str, int] = {}
        self._told = three_nodes.send(hello())
        while len(self.queues) < len(NODES):
            self._seq += 1
            name = f"q{self._seq}"
            three_nodes.send(p.DeclareQueue(self._seq, name))
            shard = three_nodes.engines["n1"]._cluster.topology.queue_named("/", name).shard
            leader = three_nodes.leader_of(shard)
            self.queues[leader], self.shards[leader] = name, shard
        for node in NODES:
            assert self.is_confirmed(self.publish(node))
        three_nodes.run(TICKS_PER_S)

    def publish(self, leader: str) -> int:
        self._seq += 1
        self._told = self._told + self._three_nodes.told
        self._three_nodes.send(p.Publish(self._seq, "", self.queues[leader], False, 0, None, b""))
        return self._seq

    def is_confirmed(self, seq: int) -> bool:
        told = self._told + self._three_nodes.told
        return any(isinstance(each, p.Confirmed) and seq in each.seqs for each in told)


def beats(three_nodes: ThreeNodes) -> list[p.Beat]:
    return [each for each in three_nodes.told if isinstance(each, p.Beat)]


def producer(cluster, node="n1", **hello):
    client = cluster.worker(node, queues=(), **hello)
    client.call(lambda seq: p.DeclareQueue(seq, "q"))
    return client
