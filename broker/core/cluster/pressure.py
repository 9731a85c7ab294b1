"""Pressure levels: how close this node and its peers are to running out of disk space or memory.

    free    capacity ........ low mark ........ reserve ........ reserve / 2 ........ 0
    level        NORMAL      |       LOW       |      FULL      |      CRITICAL

A resource leaves a level only once its free space is back at `HYSTERESIS` times the level's
threshold. Levels affect which operations are admitted and which commands leaders propose, but never
how a command is applied, so replicas cannot diverge.
"""

import math
from collections.abc import Iterable, Sequence
from enum import Enum, auto
from typing import Final, NamedTuple

from msgspec.structs import replace

from broker.core.cluster.write_budget import WriteBudget
from broker.errors import NO_SPACE_FOR
from broker.text.formatting import bytes_text
from broker.wire.pressure import (
    CACHE,
    DELETE_RESULTS,
    DISK,
    MEMORY,
    QUEUE,
    RESULTS,
    STORE,
    Gauge,
    Level,
    PressureReport,
    Usage,
    foreign_text,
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
SHORT: Final = 0.5
"""The `room` below which a node stands aside if it can. Evictions and rejections start later."""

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
    RESULTS: DELETE_RESULTS,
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


def free_at(gauge: Gauge, steps: float) -> int:
    """Return the free bytes at which a resource has `steps` of `room`."""
    return int(gauge.reserve + steps * _step(gauge))


def room(gauge: Gauge) -> float:
    """Return the free space beyond the reserve, in reserves or, for memory, quarters of it."""
    return (gauge.free - gauge.reserve) / _step(gauge) if gauge.reserve else math.inf


def _step(gauge: Gauge) -> float:
    return gauge.reserve / 4 if gauge.resource == MEMORY else gauge.reserve


def is_short(gauge: Gauge) -> bool:
    return room(gauge) < SHORT


def scarcity(gauge: Gauge) -> tuple[int, float]:
    """Return a sort key that is greatest for the resource closest to running out."""
    return gauge.level, -gauge.free / gauge.reserve if gauge.reserve else -math.inf


def size_in(resource: str, usage: Usage) -> int:
    """Return how many bytes of `resource` (disk space or memory) a queue or other object uses."""
    return usage.memory if resource == MEMORY else usage.bytes


def cause_text(gauge: Gauge) -> str:
    """Return a phrase such as "its disk is nearly full"."""
    cause, _ = _CAUSES.get(gauge.resource, (f"it is low on {gauge.resource}", ""))
    return cause.format(capacity=bytes_text(gauge.capacity))


def shortage_text(
    node: str, gauge: Gauge, largest: Usage | None, what: str = "messages", vhost: str | None = None
) -> str:
    """Return a message that explains why a node rejects data and how to fix it.

    `vhost` is the virtual host of the client that receives the message. Queues in other virtual
    hosts are not named.
    """
    _, remedy = _CAUSES.get(gauge.resource, ("", "add capacity"))
    text = f"node {node} {NO_SPACE_FOR} {what} because {cause_text(gauge)}"
    share = "The largest share"
    if foreign := foreign_text(gauge):
        text, share = f"{text}. {foreign}", "The largest share of the data file"
        if largest is None or largest.bytes < (HYSTERESIS - 1) * gauge.reserve:
            return f"{text}: {remedy}"  # deleting that little would not end the shortage
    if largest is None:
        return f"{text}: {_REMEDIES[QUEUE]}, or {remedy}"
    if largest.name and vhost not in (None, largest.vhost):
        owner = "a queue in another virtual host"
    else:
        size = bytes_text(size_in(gauge.resource, largest))
        count = f"{largest.count:,} messages, " if largest.kind == QUEUE else ""
        owner = f"{owner_text(largest)} ({count}about {size})"
    first = f"{_REMEDIES[largest.kind]}, or " if largest.kind in _REMEDIES else ""
    return f"{text}. {share} is used by {owner}: {first}{remedy}"


def full_shard_text(node: str, shard: int) -> str:
    """Return a message that explains why tasks are rejected for a shard's number of results."""
    return (
        f"node {node} {NO_SPACE_FOR} messages because shard {shard} is near its limit of results "
        f"and open chords (results_per_shard_max): {DELETE_RESULTS}, let workers finish the "
        "chords, or raise the limit with `raftmq cluster limits`"
    )


class NodePressure(NamedTuple):
    """The most recent pressure report from a node."""

    report: PressureReport
    admitted: int  #: `Pressure.admitted` when the report was made or received


class Stance(Enum):
    """Whether a node takes part in its shards; see `broker.core.cluster.standing_aside`."""

    IN = auto()
    YIELDING = auto()  #: it hands over its shards and clients
    ASIDE = auto()  #: it ignores Raft


class Pressure:
    """Tracks this node's resource pressure and the reports from its peers."""

    def __init__(self, node: str) -> None:
        self._node = node
        self.known: dict[str, NodePressure] = {node: NodePressure(PressureReport(), 0)}
        self.stance = Stance.IN
        self.aside_text = ""  #: why this node stands aside, and until when
        #: while this node stands aside, the shards whose leaders have all that it has committed
        self.unforked: set[int] = set()
        self.budget = WriteBudget()
        self.outvoted: set[str] = set()  #: this node's scarce resources that the cluster ignores
        self.ignored_ms: dict[str, int] = {}  #: node -> when its shortage was last ignored
        self.stored_bytes = 0  #: the used part of the data file, which a rebuild would free
        self.is_disk_critical = False  #: see `Cluster.is_disk_critical`
        self.usage: list[Usage] = []  #: space used in this node's replicas, largest first
        self.admitted = 0  #: total bytes that this node's clients have sent to shards
        self.unchecked_until = 0.0
        """Admission checks can be skipped while `admitted` is below this value."""
        #: some resource is close to its reserve; see `broker.core.sessions.admission`
        self.expedites = False
        #: predicted seconds until storage is full; see `Forecast`
        self.full_in_s: float | None = None
        self.growth_is_foreign = False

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
        binding = (each for each in self.report.gauges if each.resource not in self.outvoted)
        gauge = max(binding, key=scarcity, default=None)
        if gauge is not None and gauge.level >= Level.FULL and not self.report.is_aside:
            return shortage_text(self._node, gauge, self.report.largest)
        return full_shard_text(self._node, shard) if (shard := self.report.full_shard) else ""

    def measure(
        self,
        measured: Sequence[Gauge],
        *,
        unwritten: int,
        incoming: int,
        checkpoint: int,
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
        largest = self._largest(gauges)
        report = replace(self.report, gauges=tuple(gauges), unwritten=unwritten, largest=largest)
        self.record_report(self._node, report)

    def record_report(self, node: str, report: PressureReport) -> None:
        self.known[node] = NodePressure(report, self.admitted)
        self.unchecked_until = 0.0

    def stands_aside(self, node: str) -> bool:
        """Return whether a node's last report says that it stands aside."""
        return node in self.known and self.known[node].report.is_aside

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
