"""Queues in the shards that a node leads and in its memory, kept in line with shard 0.

A node passes on at once what an entry of shard 0 changes. Such a command may get lost with a
leader. So once a second a node compares what its machines have with the topology.

**Settings** of a queue follow from its arguments and from policies. They carry the index of the
entry that changed a policy last. So a leader with an older copy of shard 0 cannot undo newer
ones.

**Unused queues** are removed in two steps:

    the last consumer of an auto-delete queue has gone, or nobody has used a queue for too long
        --Retire, if that is still so--> retired: nobody can use it
            --QueueRemove--> gone

The queue's own shard decides, because it knows who uses the queue. A declaration, a consumer or a
message that comes before `Retire` keeps the queue; one that comes later finds none.
"""

from __future__ import annotations

from broker.cluster.cluster import Cluster
from broker.metadata.records import QueueRecord
from broker.protocol import MEMORY_SHARD
from broker.queues.machine import QueueMachine
from broker.queues.places import Places
from broker.shard.memory import MemoryShard
from broker.shard.shard import Shard
from broker.wire import commands as c
from broker.wire.base import converted
from broker.wire.commands import encode, index_of
from broker.wire.features import Feature
from broker.wire.plans import TOPOLOGY


class QueueReconciler:
    """Keeps the queues in line with shard 0, as far as this node decides about them."""

    def __init__(self, cluster: Cluster, places: Places) -> None:
        self._cluster, self._topology, self._places = cluster, cluster.topology, places
        self._unused: set[int] = set()  #: queues that are to be removed unless somebody uses them

    def create(self, record: QueueRecord) -> None:
        """Create a queue at its place, before any command for it.

        In a shard this has low priority: the first such command takes it along.
        """
        shard, topology = self._places.decided(record), self._topology
        if shard is None:
            return
        self._begin_ends(shard)
        settings, index = topology.governed(record).settings, topology.policies_index
        create = converted(
            c.QueueCreate, record, queue=record.id, settings=settings, topology=index
        )
        if isinstance(shard, Shard) and self._cluster.config.batch_delay_ms:
            shard.inbox.add_first(encode(create), low_priority=True)
            self._cluster.low_priority = True
        else:
            shard.submit(create)

    def _begin_ends(self, shard: Shard | MemoryShard) -> None:
        """Let a shard with queues give all tasks an end, as soon as all nodes can."""
        if shard.number == MEMORY_SHARD or shard.machine[QueueMachine].ends_all:
            return
        if self._cluster.uses(Feature.ALL_ENDS):
            shard.submit(c.EndsBegin())

    def gone(self, queue: int, number: int) -> None:
        """Drop a queue of this shard, because the topology does not have it any more."""
        self._unused.discard(queue)
        memory, shard = self._cluster.memory, self._cluster.shards.get(number)
        if number == MEMORY_SHARD:
            if memory.waiting or memory.machine[QueueMachine].knows(queue):
                memory.submit(c.QueueDrop(0, 0, 0, queue))
        elif shard is not None and shard.in_service:
            shard.submit(c.QueueDrop(0, 0, 0, queue))

    def moved(self, session: int, *, here: bool) -> None:
        """Create or drop the memory queues of a session that has moved to or from this
        node."""
        for record in self._topology.owned_by(session):
            if here:
                self.create(record)
            elif record.shard == MEMORY_SHARD:
                self.gone(record.id, MEMORY_SHARD)

    def reconcile(self, shard: Shard | MemoryShard) -> None:
        """Bring the queues of a shard about which this node decides in line with the topology.

        A queue that the topology does not have was removed, unless it is newer than this node's
        copy.
        """
        queues, newest = shard.machine[QueueMachine], self._cluster.shard_zero.applied
        if next(queues.queues(), None) is not None:
            self._begin_ends(shard)
        for queue in list(queues.queues()):
            record = self._topology.queue_by_id(queue)
            is_here = record is not None and self._places.decided(record) is shard
            if not is_here and index_of(queue) <= newest:
                shard.submit(c.QueueDrop(0, 0, 0, queue))
        for record in self._topology.queues():
            if record.shard == shard.number and not queues.knows(record.id):
                self.create(record)
        self.configure(shard)
        self._unused.update(queues.unused_queues())

    def reconcile_all(self) -> None:
        """Bring all queues in line, and take the next step for those that nobody uses."""
        for shard in self._cluster.decided():
            self.reconcile(shard)
        for queue in sorted(self._unused):
            self._remove(queue)

    # --- settings -------------------------------------------------------------------------

    def configure_all(self) -> None:
        """Give new settings to all queues whose policy has changed."""
        for shard in self._cluster.decided():
            self.configure(shard)

    def configure(self, shard: Shard | MemoryShard) -> None:
        """Give new settings to the queues of one shard that have old ones.

        A queue that the machine does not know yet may have them in a `QueueCreate` on its way.
        """
        topology, newest = self._topology, self._topology.policies_index
        if not newest:
            return  # there has never been a policy: all are as they were created
        queues = shard.machine[QueueMachine]
        for record in topology.queues():
            if record.shard != shard.number or self._places.decided(record) is not shard:
                continue
            settings, index = queues.settings(record.id) if queues.knows(record.id) else (None, 0)
            if index < newest and settings != (wanted := topology.governed(record).settings):
                shard.submit(c.Configure(record.id, wanted, newest))

    # --- unused queues --------------------------------------------------------------------

    def unused(self, queue: int) -> None:
        """Remove a queue that nobody uses, or that nobody can use any more."""
        self._unused.add(queue)
        self._remove(queue)

    def _remove(self, queue: int) -> None:
        """Take the next step of the removal, unless somebody uses the queue after all."""
        record = self._topology.queue_by_id(queue)
        shard = None if record is None else self._places.decided(record)
        if shard is None:
            self._unused.discard(queue)
        elif shard.machine[QueueMachine].is_retired(queue):
            self._cluster.submit(TOPOLOGY, encode(c.QueueRemove(0, 0, 0, queue)))
        elif shard.machine[QueueMachine].is_unused(queue):
            shard.submit(c.Retire(queue))
        else:
            self._unused.discard(queue)
