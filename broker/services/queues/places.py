"""Finds where a queue is stored: on a shard, or in memory on the owning session's node."""

from collections.abc import Iterable

from broker.core.cluster.cluster import Cluster
from broker.core.metadata.records import QueueRecord
from broker.core.metadata.routing import Target
from broker.core.shard.memory import MemoryShard
from broker.core.shard.shard import Shard
from broker.protocol import MEMORY_SHARD
from broker.wire import plans


class QueueLocator:
    """Locates queues using this node's replica of the metadata shard."""

    def __init__(self, cluster: Cluster) -> None:
        self._cluster, self._topology, self._registry = cluster, cluster.topology, cluster.registry

    def locate(self, record: QueueRecord) -> plans.Place | None:
        """Return a queue's location, or None for a memory queue whose session is closed."""
        if record.shard != MEMORY_SHARD:
            return record.shard
        owner = self._registry.get(record.owner)
        return owner.node if owner is not None else None

    def group_by_place(self, targets: Iterable[Target]) -> dict[plans.Place, list[int]]:
        """Group queues by location, omitting memory queues whose session is closed."""
        found: dict[plans.Place, list[int]] = {}
        for shard, queue in targets:
            if shard != MEMORY_SHARD:
                found.setdefault(shard, []).append(queue)
                continue
            record = self._topology.queue_by_id(queue)
            place = self.locate(record) if record is not None else None
            if place is not None:
                found.setdefault(place, []).append(queue)
        return found

    def led_shard_of(self, record: QueueRecord) -> Shard | MemoryShard | None:
        """Return a queue's shard if this node leads it or has the queue in memory, else None."""
        cluster = self._cluster
        if record.shard == MEMORY_SHARD:
            return cluster.memory if self.locate(record) == cluster.node else None
        shard = cluster.shards.get(record.shard)
        return shard if shard is not None and shard.in_service else None
