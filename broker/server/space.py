"""Tracks what is using a node's space and deletes expendable data before the space runs out.

The node periodically estimates its usage, a little in each tick. If the free amount of a resource
approaches its reserve (the amount to keep free), the node sheds, or deletes, expendable data.

Old task history is expendable, and so are removed tasks that are pending finalization once new
messages are rejected. Unless the pressure level is critical, neither is shed if the backlog and the
results are much larger, because that would gain only minutes.

A task whose result is evicted reverts to PENDING, so results never make way for new tasks. They are
shed last, and only to keep space for the results of running tasks, which would otherwise be lost.
Messages and cached values are never shed.
"""

import math
from collections.abc import Generator, Iterator, Sequence
from contextlib import suppress
from functools import partial
from typing import Final

from msgspec.structs import replace

from broker.core.cluster.pressure import HYSTERESIS, full_shard_text, scarcity
from broker.core.cluster.snapshots.copy_size import copied_bytes
from broker.core.cluster.space_quorum import binds
from broker.core.sessions.service import Host, Service
from broker.core.shard.shard import Shard
from broker.core.shard.usage import ShardUsage, estimate_usage
from broker.services.history.machine import TaskMachine
from broker.services.history.maintenance import trim
from broker.services.queues.machine import QueueMachine
from broker.services.results.machine import ResultMachine
from broker.text.formatting import percent_text
from broker.wire.commands import BatchError, EndsForget, ResultsEvict
from broker.wire.pressure import (
    HISTORY,
    MEMORY,
    QUEUE,
    REMOVED,
    RESULTS,
    Gauge,
    Level,
    ShardSize,
    Usage,
    resource_text,
)
from raftlog.record import body_disk_bytes
from raftlog.store_errors import CorruptRecord

COST_PER_TICK: Final = 1000
"""Work that `estimate_usage` may do per tick, in its cost units. This takes about a millisecond."""
PAUSE_MS: Final = 30_000
SHORT_PAUSE_MS: Final = 2000
"""Interval between usage estimates while space is low, which allows deletions to take effect."""
ASIDE_PAUSE_MS: Final = 5000
"""Interval between usage estimates while a node waits for the live data to fit."""
GRACE_MS: Final = 300_000
"""How long nothing is deleted for a full node that is needed again, as during a peer's reboot."""
QUEUES_MAX: Final = 10
"""Maximum number of queues whose space usage is reported individually."""
SHED_UNTIL: Final = 1.75
"""Free space at which the node stops deleting expendable data, as a multiple of the reserve.

Deletion starts at `HYSTERESIS` times the reserve, before publishes are rejected.
"""
RESULTS_SHED_UNTIL: Final = 0.75
"""The same for results. It is too little to admit new messages, but enough to store results."""
RESULTS_FULL_SHARE: Final = 0.9
"""Fraction of `results_per_shard_max` at which new tasks are rejected.

The rest is left to the tasks that are already queued, because a shard evicts at the limit.
"""
KEPT_SHARE: Final = 1 / 16
"""Size of the newest data of each kind that is never deleted, as a fraction of the reserve."""
BACKLOG_RATIO: Final = 3
"""Expendable data is not deleted if the other data is more than this many times its size."""
RESULTS_MEMORY_SHARE: Final = 0.25
MEMORY_STEP: Final = 0.02
"""Fraction of the task results that is evicted after each usage estimate while memory runs out.

Results are evicted only if they use more than `RESULTS_MEMORY_SHARE` of the memory limit.
"""
HISTORY_SHARE: Final = 0.1
"""Maximum fraction of the disk or data file that task history may use while space is low."""


def shares_to_shed(gauge: Gauge, usage: Sequence[Usage]) -> dict[str, float]:
    """Return how much expendable data to delete, as a fraction per kind, to free a resource."""
    if gauge.resource == MEMORY:
        return _shares_for_memory(gauge, usage)
    sizes = dict.fromkeys((QUEUE, RESULTS, HISTORY, REMOVED), 0)
    for each in usage:
        if each.kind in sizes:
            sizes[each.kind] += each.bytes
    kept, shares = KEPT_SHARE * gauge.reserve, {}
    is_critical = gauge.level >= Level.CRITICAL
    spare = {
        kind: sizes[kind] - kept
        for kind in ((HISTORY, REMOVED) if gauge.level >= Level.FULL else (HISTORY,))
        if sizes[kind] > kept
        and (is_critical or BACKLOG_RATIO * sizes[kind] >= _backlog_beside(kind, sizes))
    }
    if spare and gauge.free < HYSTERESIS * gauge.reserve:
        part = min(1, (SHED_UNTIL * gauge.reserve - gauge.free) / sum(spare.values()))
        shares = {kind: part * size / sizes[kind] for kind, size in spare.items()}
    lacking = RESULTS_SHED_UNTIL * gauge.reserve - gauge.free - sum(spare.values())
    if is_critical and (evicted := min(lacking, sizes[RESULTS] - kept)) > 0:
        shares[RESULTS] = evicted / sizes[RESULTS]
    excess = sizes[HISTORY] - HISTORY_SHARE * gauge.capacity
    if gauge.level >= Level.LOW and excess > 0:
        shares[HISTORY] = max(shares.get(HISTORY, 0), excess / sizes[HISTORY])
    return shares


def _backlog_beside(kind: str, sizes: dict[str, int]) -> int:
    # After a purge, the backlog consists of removed tasks.
    return sizes[QUEUE] + sizes[RESULTS] + (sizes[REMOVED] if kind != REMOVED else 0)


def _shares_for_memory(gauge: Gauge, usage: Sequence[Usage]) -> dict[str, float]:
    """Return the fraction of task results to evict to free memory.

    Each result uses little memory, so eviction helps only if there are very many. It cannot wait
    for the critical level, at which memory admits no result.
    """
    size = sum(each.memory for each in usage if each.kind == RESULTS)
    is_large = size > RESULTS_MEMORY_SHARE * gauge.capacity
    is_needed = gauge.free < RESULTS_SHED_UNTIL * gauge.reserve
    return {RESULTS: MEMORY_STEP} if is_large and is_needed else {}


class SpaceService(Service):
    """Estimates this node's space usage and deletes expendable data in the shards that it leads."""

    def __init__(self, host: Host) -> None:
        self._cluster = host.cluster
        self._steps: Generator[int] | None = None
        self._finished_ms = self._cluster.now_ms
        self._spared_ms = -math.inf  #: when shedding removed tasks was last postponed
        self._free = 0  #: free amount of the scarcest resource when the last estimate started
        self._estimates: dict[int, tuple[int, ShardUsage]] = {}  #: shard -> (applied index, usage)
        self._resamples = 0  #: number of successive estimates while a disk is critical
        self._evictions: dict[int, int] = {}  #: shard -> number of results still to evict

    def tick(self) -> None:
        if self._evictions:
            self._evict_results()
        if self._steps is None:
            if not self._is_due():
                return
            self._steps = self._estimate()
        left = COST_PER_TICK
        for cost in self._steps:
            if (left := left - cost) <= 0:
                return
        self._steps, self._finished_ms = None, self._cluster.now_ms
        self._shed()

    def run_maintenance(self) -> None:
        """Report a led shard that is near its limit of results, so that all nodes reject tasks."""
        cluster, pressure = self._cluster, self._cluster.pressure
        full = (number for number, shard in cluster.shards.items() if _is_full_of_results(shard))
        if (shard := next(full, 0)) != pressure.report.full_shard:
            pressure.record_report(cluster.node, replace(pressure.report, full_shard=shard))
            if shard:
                cluster.warn(full_shard_text(cluster.node, shard))

    def _scarcest(self, but: str = "") -> tuple[str, Gauge] | None:
        """Return the scarcest of the resources for which data may be deleted."""
        cluster = self._cluster
        pairs = (
            (node, gauge)
            for node, _, gauge in cluster.live_gauges()
            if gauge.resource != but
            and cluster.now_ms - cluster.pressure.ignored_ms.get(node, -math.inf) >= GRACE_MS
            and binds(cluster, node, gauge)
        )
        return max(pairs, key=lambda each: scarcity(each[1]), default=None)

    def _is_due(self) -> bool:
        waited_ms = self._cluster.now_ms - self._finished_ms
        if waited_ms < SHORT_PAUSE_MS:
            return False
        if waited_ms >= ASIDE_PAUSE_MS and self._cluster.aside_nodes():
            return True
        if self._lacks_sizes():
            return True
        gauge = max((each for *_, each in self._cluster.live_gauges()), key=scarcity, default=None)
        if gauge is None:
            return waited_ms >= PAUSE_MS
        has_moved = abs(gauge.free - self._free) > gauge.capacity / 20
        if waited_ms < PAUSE_MS and not has_moved and gauge.free >= SHED_UNTIL * gauge.reserve:
            return False
        self._free = gauge.free
        return True

    def _lacks_sizes(self) -> bool:
        """Return whether a led shard could be copied to a spare node, but has no known size."""
        cluster = self._cluster
        unknown = cluster.shards.keys() - cluster.placement.shard_sizes.keys()
        has_spares = len(cluster.peers) >= cluster.placement.replication_factor
        return has_spares and any(map(cluster.led_shard, unknown))

    def _estimate(self) -> Generator[int]:
        shards, estimates = self._cluster.shards, self._estimates
        # A sample can miss all large results. Nothing would be evicted, so it would never change.
        self._resamples = self._resamples + 1 if self._cluster.is_disk_critical() else 0
        for number, shard in list(shards.items()):
            index = shard.applied
            if number in estimates and estimates[number][0] == index and not self._resamples:
                continue
            steps = estimate_usage(shard, self._resamples)
            try:
                while shards.get(number) is shard and not shard.receiving:
                    yield next(steps)
            except StopIteration as done:
                estimates[number] = index, done.value
        for number in estimates.keys() - shards.keys():
            del estimates[number]
        parts = [part for _, of_shard in estimates.values() for part in of_shard.owners]
        self._cluster.pressure.usage = _merged(parts)
        for number, (_, usage) in estimates.items():
            if self._cluster.peers and (led := self._cluster.led_shard(number)):
                with suppress(CorruptRecord, BatchError, IndexError):  # left to the scrubber
                    body_cost = partial(body_disk_bytes, page_bytes=led.storage.page_bytes)
                    # `usage` omits the log, but samples bodies of mixed sizes more evenly.
                    stored = max(copied_bytes(led, body_cost), usage.copy_bytes)
                    size = ShardSize(stored, sum(each.memory for each in usage.owners))
                    self._cluster.placement.shard_sizes[number] = size
                yield COST_PER_TICK // 4

    def _shed(self) -> None:
        if (scarcest := self._scarcest()) is not None:
            self._shed_for(*scarcest)
            if scarcest[1].resource == MEMORY and (disk := self._scarcest(but=MEMORY)):
                self._shed_for(*disk)

    def _shed_for(self, node: str, gauge: Gauge) -> None:
        cluster = self._cluster
        shares = shares_to_shed(gauge, self._sheddable_usage())
        if REMOVED in shares and cluster.now_ms > self._spared_ms + PAUSE_MS:
            self._spared_ms = cluster.now_ms
            # Postpone this, because trimming their message bodies may free enough space.
            del shares[REMOVED]
        led = [
            shard
            for shard in cluster.shards.values()
            if shares and shard.in_service and node in cluster.live_voters(shard.number)
        ]
        if node != cluster.node and node in cluster.pressure.ignored_ms:
            # A deletion frees nothing on a node that cannot store the entries before it.
            led = [shard for shard in led if shard.is_caught_up(cluster.placement.id_of(node))]
        if not led:
            return
        if RESULTS in shares:
            counts = {shard.number: shard.machine[ResultMachine].evictable_count for shard in led}
            self._evictions.update(_apportioned(shares[RESULTS], counts))
        if HISTORY in shares:
            trim(cluster, share=shares[HISTORY])
        if REMOVED in shares:
            for shard in led:
                _forget_removed(shard)
        what = " and ".join(
            f"all {kind}" if kind == REMOVED else f"the oldest {percent_text(share)} of the {kind}"
            for kind, share in shares.items()
        )
        log = cluster.warn if RESULTS in shares or REMOVED in shares else cluster.log
        log(f"node {node} is low on {resource_text(gauge.resource)}: deleting {what}")

    def _sheddable_usage(self) -> list[Usage]:
        """Return the usage without the history's statistics, which `trim` cannot delete."""
        histories = (each.machine[TaskMachine].history for each in self._cluster.shards.values())
        runs = sum(each.bytes_since(0) for each in histories)
        return [
            replace(each, bytes=min(each.bytes, runs)) if each.kind == HISTORY else each
            for each in self._cluster.pressure.usage
        ]

    def _evict_results(self) -> None:
        number, left = self._evictions.popitem()
        shard = self._cluster.shards.get(number)
        if shard is not None and shard.in_service:
            shard.submit(ResultsEvict(min(left, ResultsEvict.COUNT_MAX)))
            if left > ResultsEvict.COUNT_MAX:
                self._evictions[number] = left - ResultsEvict.COUNT_MAX


def _is_full_of_results(shard: Shard) -> bool:
    count, limit = len(shard.machine[ResultMachine]), shard.machine.limits.results_per_shard_max
    return shard.in_service and count >= RESULTS_FULL_SHARE * limit


def _apportioned(share: float, counts: dict[int, int]) -> Iterator[tuple[int, int]]:
    """Yield (shard, number of results to evict) so that the fraction `share` is evicted overall.

    Only the total is rounded up, and the largest shard takes the extra eviction.
    """
    owed = 0.0
    for number in sorted(counts, key=counts.__getitem__, reverse=True):
        owed += share * counts[number]
        if (count := math.ceil(owed)) > 0:
            owed -= count
            yield number, count


def _forget_removed(shard: Shard) -> None:
    for name, unended in shard.machine[QueueMachine].view.pending_finalizations.items():
        if unended.waiting:
            until_ms = max(cause.until_ms for cause, _ in unended.waiting.groups)
            shard.submit(EndsForget(*name, until_ms))


def _merged(parts: list[Usage]) -> list[Usage]:
    """Sum the usage of each queue or kind of data across shards, and sort it largest first."""
    owners: dict[tuple[str, str, str], Usage] = {}
    for part in parts:
        key = part.kind, part.vhost, part.name
        if (other := owners.get(key)) is not None:
            part = _sum(part, [part, other])
        owners[key] = part
    queues = [usage for usage in owners.values() if usage.kind == QUEUE]
    queues.sort(key=lambda usage: -usage.bytes)
    kept = [*queues[:QUEUES_MAX], *(usage for usage in owners.values() if usage.kind != QUEUE)]
    if rest := queues[QUEUES_MAX:]:
        kept.append(_sum(Usage(kind=QUEUE, count=0, bytes=0), rest))
    return sorted(kept, key=lambda usage: -usage.bytes)


def _sum(owner: Usage, parts: list[Usage]) -> Usage:
    names = ("count", "bytes", "memory")
    return replace(owner, **{name: sum(getattr(part, name) for part in parts) for name in names})
