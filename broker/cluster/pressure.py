"""Pressure levels: how close this node and its peers are to running out of disk space or memory.

    free    capacity ........ low mark ........ reserve ........ reserve / 2 ........ 0
    level        NORMAL      |       LOW       |      FULL      |      CRITICAL

A resource leaves a level only once its free space is back at `HYSTERESIS` times the level's
threshold. Levels affect which operations are admitted and which commands leaders propose, but never
how a command is applied, so replicas cannot diverge.
"""

from __future__ import annotations

import math
from collections import defaultdict
from collections.abc import Iterable, Mapping, Sequence
from typing import Final, NamedTuple

from msgspec.structs import replace

from broker.cluster.peer_lag import PeerLag
from broker.errors import NO_SPACE_FOR
from broker.shard.shard import Shard
from broker.wire.pressure import (
    CACHE,
    DISK,
    MEMORY,
    QUEUE,
    STORE,
    Gauge,
    Level,
    PressureReport,
    Usage,
    bytes_text,
    owner_text,
)

HYSTERESIS: Final = 1.25
LOW_SHARE: Final = 0.2
LOW_BYTES_MAX: Final = 8 << 30
"""Upper bound on the free space at which a resource counts as low.

Without it, the threshold of `LOW_SHARE` of the capacity would be too high for large disks.
"""
BUFFER_SHARE: Final = 1 / 8
CHECKPOINT_COPIES: Final = 2
"""Memory needed to encode a checkpoint, as a multiple of its size."""

_CAUSES: Final = {
    DISK: ("its disk is nearly full", "free some space on the disk"),
    STORE: (
        "its data file is near store_bytes_max ({capacity})",
        "restart the node with a higher store_bytes_max",
    ),
    MEMORY: ("its memory is near the limit of {capacity}", "give the node more memory"),
}
_REMEDIES: Final = {
    QUEUE: "start workers or delete messages",
    CACHE: "clear the cache",
}


def low_mark(gauge: Gauge) -> float:
    return max(min(LOW_SHARE * gauge.capacity, LOW_BYTES_MAX), 1.4 * gauge.reserve)


def level_of(gauge: Gauge, previous: int) -> Level:
    """Return a resource's pressure level, applying hysteresis based on its `previous` level."""
    marks = [(Level.LOW, low_mark(gauge))]
    if gauge.reserve:
        marks = [(Level.CRITICAL, gauge.reserve / 2), (Level.FULL, gauge.reserve), *marks]
    for level, mark in marks:
        if gauge.free < mark * (HYSTERESIS if previous >= level else 1):
            return level
    return Level.NORMAL


def scarcity(gauge: Gauge) -> tuple[int, float]:
    """Return a sort key that is greatest for the resource closest to running out."""
    return gauge.level, -gauge.free / gauge.reserve if gauge.reserve else -math.inf


def size_in(resource: str, usage: Usage) -> int:
    """Return how many bytes of `resource` (disk space or memory) a queue or other object uses."""
    return usage.memory if resource == MEMORY else usage.bytes


def shortage_text(
    node: str, gauge: Gauge, largest: Usage | None, what: str = "messages", vhost: str | None = None
) -> str:
    """Return a message that explains why a node rejects data and how to fix it.

    `vhost` is the virtual host of the client that receives the message. Queues in other virtual
    hosts are not named.
    """
    cause, remedy = _CAUSES.get(gauge.resource, (f"it is low on {gauge.resource}", "add capacity"))
    cause = cause.format(capacity=bytes_text(gauge.capacity))
    text = f"node {node} {NO_SPACE_FOR} {what} because {cause}"
    if largest is None:
        return f"{text}: {_REMEDIES[QUEUE]}, or {remedy}"
    if largest.name and vhost not in (None, largest.vhost):
        owner = "a queue in another virtual host"
    else:
        size = bytes_text(size_in(gauge.resource, largest))
        count = f"{largest.count:,} messages, " if largest.kind == QUEUE else ""
        owner = f"{owner_text(largest)} ({count}about {size})"
    first = f"{_REMEDIES[largest.kind]}, or " if largest.kind in _REMEDIES else ""
    return f"{text}. The largest share is used by {owner}: {first}{remedy}"


class NodePressure(NamedTuple):
    """The most recent pressure report from a node."""

    report: PressureReport
    admitted: int  #: `Pressure.admitted` when the report was made or received
    disk_baseline: int  #: `admitted` minus the node's lag; see `PeerLag`


class Pressure:
    """Tracks this node's resource pressure and the reports from its peers."""

    def __init__(self, node: str) -> None:
        self._node = node
        self.known: dict[str, NodePressure] = {node: NodePressure(PressureReport(), 0, 0)}
        self._lags: defaultdict[str, PeerLag] = defaultdict(PeerLag)
        self.usage: list[Usage] = []  #: space used in this node's replicas, largest first
        self.admitted = 0  #: total bytes that this node's clients have sent to shards
        self.unchecked_until = 0.0
        """Admission checks can be skipped while `admitted` is below this value."""
        #: some resource is close to its reserve; see `broker.sessions.admission`
        self.expedites = False
        #: predicted seconds until storage is full; see `Forecast`
        self.full_in_s: float | None = None

    @property
    def report(self) -> PressureReport:
        """This node's own pressure report."""
        return self.known[self._node].report

    @property
    def scarcest(self) -> Gauge | None:
        """This node's scarcest resource, or None before the first measurement."""
        return max(self.report.gauges, key=scarcity, default=None)

    @property
    def level(self) -> Level:
        """The highest pressure level among this node's resources."""
        return Level(max((gauge.level for gauge in self.report.gauges), default=0))

    @property
    def buffer_bytes(self) -> float:
        """The memory budget for messages in transit, from which buffer limits are derived."""
        limits = (gauge.capacity for gauge in self.report.gauges if gauge.resource == MEMORY)
        return next(limits, math.inf) * BUFFER_SHARE

    @property
    def rejection(self) -> str:
        """The reason why this node's shards reject new messages, or "" if they don't."""
        gauge = self.scarcest
        if gauge is None or gauge.level < Level.FULL:
            return ""
        return shortage_text(self._node, gauge, self.report.largest)

    def measure(
        self,
        measured: Sequence[Gauge],
        *,
        unwritten: int,
        incoming: int,
        checkpoint: int,
        log_ends: tuple[tuple[int, int], ...],
    ) -> None:
        """Update this node's report from new measurements.

        `unwritten` is the uncommitted bytes in the shards that this node leads, and `incoming` is
        all other data that it has yet to store. `checkpoint` is the size of the largest checkpoint.
        """
        previous = {gauge.resource: gauge.level for gauge in self.report.gauges}
        gauges = []
        for gauge in measured:
            due = unwritten + incoming + checkpoint
            if gauge.resource == MEMORY:
                due = CHECKPOINT_COPIES * checkpoint
            gauge = replace(gauge, free=max(0, gauge.free - due))
            gauges.append(replace(gauge, level=level_of(gauge, previous.get(gauge.resource, 0))))
        self.record_report(
            self._node, PressureReport(tuple(gauges), unwritten, self._largest(gauges), log_ends)
        )

    def record_report(self, node: str, report: PressureReport) -> None:
        self.known[node] = NodePressure(report, self.admitted, self.admitted)
        self.unchecked_until = 0.0

    def record_peer_report(
        self, node: str, report: PressureReport, shards: Mapping[int, Shard]
    ) -> None:
        """Record a peer's report, allowing for the data in `shards` that it has yet to receive."""
        self.record_report(node, report)
        self._lags[node].set_positions(report.log_ends, shards)
        self.count_lag(node, shards)

    def count_lag(self, node: str, shards: Mapping[int, Shard]) -> None:
        """Count the entries that a peer's last report does not cover as used space."""
        known, baseline = self.known[node], self.admitted - self._lags[node].update(shards)
        # Writes that were admitted since the report may not be in the local logs yet.
        self.known[node] = known._replace(disk_baseline=min(known.disk_baseline, baseline))

    def gauges_of(self, nodes: Iterable[str]) -> list[tuple[str, NodePressure, Gauge]]:
        """Return the given nodes' resource gauges, omitting those that have no reserve.

        Only a resource with a reserve (an amount to keep free) can cause rejections.
        """
        return [
            (node, known, gauge)
            for node in nodes
            if (known := self.known.get(node)) is not None
            for gauge in known.report.gauges
            if gauge.reserve
        ]

    def _largest(self, gauges: list[Gauge]) -> Usage | None:
        if not gauges or not self.usage:
            return None
        resource = max(gauges, key=scarcity).resource
        single = (each for each in self.usage if each.name or each.kind != QUEUE)
        return max(single, key=lambda usage: size_in(resource, usage))
