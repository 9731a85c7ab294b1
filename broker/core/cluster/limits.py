"""Propagates the cluster's limits and feature level from shard 0 to all other state machines.

The leader of shard 0 initializes the limits once from its own settings, and operators can change
them later. The leaders of the other shards copy the limits from shard 0 through their logs.
In-memory queues are not replicated, so they are updated immediately.
"""

from collections.abc import Mapping

from broker.core.cluster.cluster import Cluster
from broker.core.cluster.versions import raise_level
from broker.core.shard.limits import Limits, limits_as_dict, validate_limit_changes
from broker.core.shard.memory import MemoryShard
from broker.core.shard.opening import initial_limits
from broker.core.shard.shard import Shard
from broker.wire.commands import SetLimits, encode
from broker.wire.plans import TOPOLOGY


class LimitPropagator:
    """Proposes limit changes to the shards that this node leads."""

    def __init__(self, cluster: Cluster) -> None:
        self._cluster = cluster
        self._metadata = cluster.shard_zero.machine

    @property
    def limits(self) -> Limits:
        """The cluster's limits from shard 0, or this node's settings if none are stored yet."""
        return self._metadata.limits

    def change(self, changes: Mapping[str, int]) -> str:
        """Submit an operator's change of limits to shard 0. Return a validation error, or ""."""
        if fault := validate_limit_changes(changes):
            return fault
        self._cluster.submit(TOPOLOGY, encode(SetLimits(dict(changes))))
        return ""

    def run(self) -> None:
        """Copy the limits from shard 0 to the shards led by this node and the in-memory queues."""
        for shard in self._cluster.served_shards():
            self.sync_shard(shard)

    def sync_shard(self, shard: Shard | MemoryShard) -> None:
        """Update the feature level and limits of a shard that this node leads, if necessary."""
        if isinstance(shard, Shard):
            raise_level(self._cluster, shard)
        if shard.number == TOPOLOGY:
            if not self._metadata.limits_index:
                founding = limits_as_dict(initial_limits(self._cluster.config))
                shard.submit(SetLimits(founding, founding=True))
        elif shard.machine.limits_index < self._metadata.limits_index:
            limits, index = limits_as_dict(self._metadata.limits), self._metadata.limits_index
            shard.submit(SetLimits(limits, topology=index))
