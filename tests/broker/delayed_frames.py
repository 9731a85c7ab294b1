"""Helpers that delay or drop frames in a `LockCluster` cluster where each node leads a shard.

Example:
    cluster = spread()
    queue, shard = queue_led_by(cluster, ann, "n2")
    way = Underway(cluster, "n1", lost=shard)      delays the requests of n1's clients
    way.arrive()
"""

from msgspec.structs import replace

from broker import protocol as p
from broker.core.metadata.machine import MetadataMachine
from broker.services.locks.routes import lock_shard
from broker.services.queues.machine import QueueMachine
from broker.wire.peers import Forward, decode_peer_frame, encode_peer_frame
from tests.broker.lock_cluster import LockClient, LockCluster

SHARDS = 4


def balanced_cluster() -> LockCluster:
    """Return a three-node cluster in which each node leads one queue shard."""
    cluster = LockCluster(shards=SHARDS)
    cluster.run_until(lambda: len({cluster.leader_of(n) for n in range(1, SHARDS)}) == 3)
    return cluster


class FrameDelayer:
    """Delays client requests forwarded by `source`, and drops those for the shard `lost`."""

    def __init__(self, cluster: LockCluster, source: str, lost: int) -> None:
        self._cluster, self._source, self._lost = cluster, source, lost
        self._held: list[tuple[str, Forward]] = []
        self._arrives = False
        cluster.on_frame = self.change

    def arrive(self) -> None:
        """Deliver the delayed requests."""
        self._arrives = True
        self._cluster.run(20)
        assert not self._held

    def change(self, source: str, target: str, data: bytes) -> bytes:
        frame = decode_peer_frame(data)
        if source != self._source or not frame.number:
            return data
        records = frame.records
        if self._arrives:
            due = [record for node, record in self._held if node == target]
            self._held = [(node, record) for node, record in self._held if node != target]
            records = [*due, *records]
        else:
            forwards = [
                r for r in records if isinstance(r, Forward) and r.shard and is_from_client(r)
            ]
            records = [record for record in records if record not in forwards]
            self._held += [(target, each) for each in forwards if each.shard != self._lost]
        return encode_peer_frame(replace(frame, records=records))


def is_from_client(record: Forward) -> bool:
    """Return whether the record carries a command from a client rather than from a node."""
    return any(session for session, _ in record.commands)


def queue_led_by(cluster: LockCluster, party: LockClient, node: str) -> tuple[str, int]:
    """Declare a queue whose shard is led by `node`; return its name and shard."""
    for number in range(100):
        name = f"{node} {number}"
        party.ask(p.DeclareQueue(party.next(), name))
        queue = cluster.leader_replica(0).machine[MetadataMachine].topology.queue_named("/", name)
        assert queue is not None
        if cluster.leader_of(queue.shard) == node:
            return name, queue.shard
    raise AssertionError(f"{node} leads no shard")


def domain_led_by(cluster: LockCluster, node: str) -> tuple[str, int]:
    """Return the name and shard of a lock domain whose shard is led by `node`."""
    for number in range(100):
        name = f"domain {number}"
        shard = lock_shard("/", name, cluster.configs[node])
        if cluster.leader_of(shard) == node:
            return name, shard
    raise AssertionError(f"{node} leads no shard")


def ready_count(cluster: LockCluster, shard: int) -> int:
    machine = cluster.leader_replica(shard).machine
    return sum(
        machine[QueueMachine].view.tally(queue).ready
        for queue in machine[QueueMachine].view.queues()
    )


def reconnect(party: LockClient, node: str) -> None:
    """Reconnect a client to `node`, which may be its current node, and wait for `Welcome`."""
    party.node = node
    party.heard.clear()
    party.connect()
