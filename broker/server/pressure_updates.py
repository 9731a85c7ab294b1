"""Determines how close a node is to running out of disk space or memory, and reacts to that.

The reserve of a resource is the amount that the node tries to keep free.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from typing import Final

from broker.cluster.cluster import Cluster
from broker.cluster.leadership import ShardLeadership
from broker.shard.maintenance import Maintenance, Urgency
from broker.wire.pressure import MEMORY, Gauge, Level

LOGS_SHARE: Final = 0.75
"""Fraction of a small disk or data file that must be free to avoid early checkpoints."""
URGENT_RESERVES: Final = 2
"""Freeing space becomes urgent when less than this multiple of the reserve is free."""
EXPEDITE_RESERVES: Final = 0.75
NEAR_RESERVES: Final = 16
"""Below this multiple of the reserve, reports are more frequent and more detailed."""
ANNOUNCE_SHARE: Final = 8
"""Peers are notified immediately if free space changes by 1/`ANNOUNCE_SHARE` of the reserve."""


class PressureUpdater:
    def __init__(
        self, cluster: Cluster, maintenance: Maintenance, leadership: ShardLeadership
    ) -> None:
        self._cluster, self._maintenance, self._leadership = cluster, maintenance, leadership
        self._announced: tuple[Gauge, ...] = ()

    def update(self, measured: Sequence[Gauge]) -> None:
        """Update the node's pressure levels from this tick's measurements of free resources."""
        cluster, pressure = self._cluster, self._cluster.pressure
        nodes = cluster.live_nodes()
        peers = [node for node in nodes if node != cluster.node and node in pressure.known]
        for node in peers:
            pressure.count_lag(node, cluster.shards)  # other nodes admit writes too
        elsewhere = sum(pressure.known[node].report.unwritten for node in peers)
        pressure.measure(
            measured,
            unwritten=sum(
                shard.inbox.size + shard.raft.uncommitted_bytes for shard in cluster.shards.values()
            ),
            incoming=self._unstored() + elsewhere,
            checkpoint=self._maintenance.checkpoint_bytes,
            log_ends=self._log_ends(measured),
        )
        every = (gauge for *_, gauge in pressure.gauges_of(nodes))
        pressure.expedites = any(each.free < EXPEDITE_RESERVES * each.reserve for each in every)
        gauges = pressure.report.gauges
        self._maintenance.set_urgency(
            max(map(self._urgency, gauges), default=Urgency.NONE),
            min((each.free for each in measured if each.resource != MEMORY), default=math.inf),
        )
        if len(gauges) != len(self._announced) or any(
            map(_is_significant_change, gauges, self._announced)
        ):
            self._announced = gauges
            self._leadership.announce()

    def _unstored(self) -> int:
        """Return the size of the entries that wait for this node's disk, except its proposals.

        Once the disk counts as stalled, the cluster continues as if the node were down. Neither
        this amount nor the node's lag counts then, because both would block writes indefinitely.
        """
        if self._cluster.disk_speed.is_stalled:
            return 0
        rafts = (shard.raft for shard in self._cluster.shards.values())
        return sum(max(0, raft.unstable_bytes - raft.uncommitted_bytes) for raft in rafts)

    def _log_ends(self, measured: Sequence[Gauge]) -> tuple[tuple[int, int], ...]:
        """Return the positions from which peers count this node's lag, if it matters."""
        cluster = self._cluster
        is_near = any(_is_near_reserve(each) for each in measured if each.resource != MEMORY)
        if not is_near or cluster.disk_speed.is_stalled:
            return ()
        return tuple((number, shard.raft.last_index) for number, shard in cluster.shards.items())

    def _urgency(self, gauge: Gauge) -> Urgency:
        config = self._cluster.config
        if gauge.resource == MEMORY:
            return Urgency.NONE
        if gauge.level >= Level.CRITICAL:
            return Urgency.CRITICAL
        if gauge.free < URGENT_RESERVES * gauge.reserve:
            return Urgency.URGENT
        for_logs = min(config.shards * config.log_bytes_max, LOGS_SHARE * gauge.capacity)
        return Urgency.EARLY_CHECKPOINTS if gauge.free < for_logs else Urgency.NONE


def _is_significant_change(gauge: Gauge, before: Gauge) -> bool:
    if gauge.level != before.level:
        return True
    has_moved = abs(gauge.free - before.free) > gauge.reserve / ANNOUNCE_SHARE
    return has_moved and _is_near_reserve(gauge)


def _is_near_reserve(gauge: Gauge) -> bool:
    return gauge.free < NEAR_RESERVES * gauge.reserve
