"""Prometheus metrics for the locks in the shards that a node leads.

The sum over all nodes is the cluster total, except briefly after a leader change.
"""

from collections.abc import Iterator
from dataclasses import dataclass, field
from functools import partial
from typing import Final

from prometheus_client.core import (
    CounterMetricFamily,
    GaugeMetricFamily,
    HistogramMetricFamily,
    Metric,
)

from broker.core.structures.metrics import DurationHistogram, with_samples
from broker.wire.status import ShardStatus

WAIT_BOUNDS_MS: Final = (10, 30, 100, 300, 1_000, 3_000, 10_000, 30_000, 100_000, 300_000)
"""Upper bounds of the histogram buckets for wait durations."""

_TEXTS: Final = {
    "grants": "Locks granted by this node as leader, including upgrades.",
    "deadlocks": "Lock requests aborted because of a deadlock.",
    "expirations": "Lock leases that expired.",
    "lost": "Held locks and waiting requests that were lost when their lease expired.",
    "broken": "Locks that an operator force-released.",
}
_SIZES: Final = {
    "locks": "Locks that are held, waited for or delayed, in shards that this node leads.",
    "lock_waiters": "Waiting lock requests in shards that this node leads.",
    "lock_leases": "Open lock leases in shards that this node leads.",
}


@dataclass(slots=True)
class LockCounts:
    """Counters of lock events. They are not part of the replicated state."""

    grants: int = 0  #: locks granted, including upgrades
    deadlocks: int = 0
    expirations: int = 0  #: expired leases
    lost: int = 0  #: holds and waits lost to lease expiry
    broken: int = 0  #: holds that an operator force-released
    waits: DurationHistogram = field(default_factory=partial(DurationHistogram, WAIT_BOUNDS_MS))
    """Durations of finished waits, regardless of their outcome."""

    def add(self, more: LockCounts) -> None:
        for name in _TEXTS:
            setattr(self, name, getattr(self, name) + getattr(more, name))
        self.waits.merge(more.waits)


def lock_families(counts: LockCounts, shards: list[ShardStatus]) -> Iterator[Metric]:
    """Yield lock metrics from the node's counters and from the shards that it leads."""
    for name, text in _TEXTS.items():
        value = float(getattr(counts, name))
        yield CounterMetricFamily(f"raftmq_lock_{name}", text, value=value)
    yield HistogramMetricFamily(
        "raftmq_lock_wait_seconds",
        "Time that lock requests spent waiting, regardless of their outcome.",
        buckets=counts.waits.buckets(),
        sum_value=counts.waits.sum_ms / 1000,
    )
    led = [shard for shard in shards if shard.in_service]
    for name, text in _SIZES.items():
        family = GaugeMetricFamily(f"raftmq_{name}", text, labels=["shard"])
        yield with_samples(family, (([str(shard.shard)], getattr(shard, name)) for shard in led))
