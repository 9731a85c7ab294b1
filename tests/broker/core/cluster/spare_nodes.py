"""An in-process cluster that has more nodes than replicas."""

from broker import protocol as p
from broker.core.sessions.logins import ClientAuth
from broker.wire.peers import RaftRecord
from tests.broker.core.cluster.membership import ask, is_settled, leader
from tests.broker.core.cluster.slow_disks import TICKS_PER_S
from tests.broker.publishers import producer
from tests.broker.small_disks import SmallDisks, publish
from tests.broker.three_nodes import drop_records


class SpareNodes(SmallDisks):
    """Starts settled, with one message in the queue "q"."""

    def __init__(self, count=5, shards=2, **settings):
        names = [f"n{number}" for number in range(1, count + 1)]
        self.audited = []
        doors = dict.fromkeys(names, ClientAuth(audit=self.audited.append))
        super().__init__(nodes=names, shards=shards, doors=doors, **settings)
        self.held_back = set()  #: nodes that cannot catch up on the data shards
        self.on_frame = self._hold_back
        self.publish()
        self.run_until(lambda: is_settled(self) and len(self.view.placement.shard_sizes) == shards)
        self.home = sorted(self.voters(), reverse=True)  #: the first voters of shard 1
        self.spares = sorted(set(names) - self.voters())

    def _hold_back(self, source, target, frame):
        if target not in self.held_back:
            return frame
        return drop_records(frame, lambda each: isinstance(each, RaftRecord) and each.group > 0)

    @property
    def view(self):
        """The `Cluster` of the running node that has the latest node list."""
        views = [engine._cluster for engine in self.engines.values()]
        return max(views, key=lambda each: (each.members.version, each.shard_zero.in_service))

    @property
    def rows(self):
        return list(self.view.members.stand_ins)

    def voters(self, shard=1):
        return {self.view.names[id] for id in self.view.placement.replica_sets[shard].voters}

    def holders(self, shard=1):
        return {name for name, engine in self.engines.items() if shard in engine.shards}

    def stop(self, *names):
        for name in names:
            del self.engines[name]

    def run_for(self, seconds):
        self.run(int(seconds * TICKS_PER_S))

    def wait_for_voters(self, *names):
        self.run_until(lambda: self.voters() == set(names) and self.view.members.is_settled(), 600)

    def set_replicas(self, count):
        return ask(self, "replicas", "", at=max(self.engines), replicas=count)

    def publish(self):
        """Publish a message, and return the number of messages in the queue."""
        self.run_until(lambda: any(each.shards[0].in_service for each in self.engines.values()))
        client = producer(self, leader(self))
        client.call(publish())
        return client.call(lambda seq: p.DeclareQueue(seq, "q"))[1]

    def outgrow(self, spare):
        """Leave a spare enough space for itself, but not for a replica of shard 1."""
        producer(self).call(publish(body=bytes(1 << 20)))
        self.leave_free(spare, 2.5)
        self.run_until(lambda: self.view.placement.shard_sizes[1].bytes > 1 << 20)

    def repairs(self):
        return [(each.did, each.what["node"]) for each in self.audited if "replicas" in each.did]
