"""A node's copy of the queue history, in slices of 10 seconds, 5 minutes and an hour.

Each resolution is a tier. A closed slice is merged into the open slice of the next tier, so work is
spread evenly over time. Closed slices are immutable and are all that needs to be saved, because
the open ones can be derived from them.
"""

from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass
from itertools import pairwise
from typing import Final

import msgspec

from broker.services.queues.history.tables import Row, find_row, idle_row, merge_rows, merge_tables
from broker.wire.queue_history import (
    KEPT_MS,
    RECORDED_QUEUES_MAX,
    ClusterTotals,
    QueueTable,
    resolution_of,
    retention_ms,
)

TOTALS: Final = 0
"""Index of the table of totals by virtual host. Shard 0 has no queues, so its place is free."""
REPEATED_MS_MAX: Final = 300_000
"""If the clock is set back by up to this much, recording pauses until it has caught up.

After a larger step, the slices that are now in the future are dropped instead.
"""


class HistorySlice(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The rows of all queues in one interval."""

    start_ms: int
    tables: tuple[QueueTable, ...]  #: by shard
    totals: ClusterTotals | None = None  #: only in 10-second slices that cover all shards


@dataclass(slots=True)
class Tier:
    """The slices of one resolution."""

    step_ms: int
    closed: tuple[HistorySlice, ...] = ()
    """Oldest first. The tuple is replaced rather than modified, so any thread can read it."""
    open: HistorySlice | None = None

    def append(self, closed: HistorySlice) -> None:
        """Add a closed slice, and drop those that have expired or that it supersedes."""
        oldest_ms = closed.start_ms - retention_ms(self.step_ms)
        kept = (each for each in self.closed if oldest_ms <= each.start_ms < closed.start_ms)
        self.closed = (*kept, closed)


class HistoryTiers:
    """The history of all queues in a cluster with a given number of shards."""

    def __init__(self, shards: int) -> None:
        self.shards = shards
        self.rows_max = max(1, RECORDED_QUEUES_MAX // max(1, shards - 1))
        """Maximum number of rows in one table."""
        self.tiers = tuple(Tier(step_ms) for step_ms in KEPT_MS)

    def add(self, sample: HistorySlice) -> None:
        """Add a 10-second slice, unless its time has only just been recorded."""
        closed = self.tiers[0].closed
        if not closed or not 0 <= closed[-1].start_ms - sample.start_ms <= REPEATED_MS_MAX:
            self._close(0, sample)

    def restore(self, saved: Mapping[int, Iterable[HistorySlice]]) -> None:
        """Load the closed slices of each resolution, oldest first, and rebuild the open ones."""
        for tier in self.tiers:
            tier.closed = tuple(saved.get(tier.step_ms, ()))
        for level, (finer, tier) in reversed(list(enumerate(pairwise(self.tiers), 1))):
            end_ms = tier.closed[-1].start_ms + tier.step_ms if tier.closed else 0
            for each in finer.closed:
                if each.start_ms >= end_ms:
                    self._merge(level, each)

    def read(self, shard: int, id: int, starts: range) -> list[Row]:
        """Return a queue's row for each interval, given the start times of the intervals."""
        rows = [idle_row(0)] * len(starts)
        for each in self._slices(resolution_of(starts.step)):
            index = (each.start_ms - starts.start) // starts.step
            if 0 <= index < len(rows):
                rows[index] = merge_rows(rows[index], find_row(each.tables[shard], id))
        return rows

    def cluster_totals(self) -> dict[int, ClusterTotals]:
        """Return the totals of the 10-second slices, by start time."""
        return {each.start_ms: each.totals for each in self.tiers[0].closed if each.totals}

    def _slices(self, resolution_ms: int) -> Iterator[HistorySlice]:
        for tier in self.tiers:
            if tier.open is not None:
                yield tier.open
            if tier.step_ms == resolution_ms:
                yield from tier.closed
                return

    def _close(self, level: int, closed: HistorySlice) -> None:
        self.tiers[level].append(closed)
        if level + 1 < len(self.tiers):
            self._merge(level + 1, closed)

    def _merge(self, level: int, finer: HistorySlice) -> None:
        tier, tables = self.tiers[level], finer.tables
        start_ms = finer.start_ms - finer.start_ms % tier.step_ms
        if tier.open is not None and tier.open.start_ms == start_ms:
            pairs = zip(tier.open.tables, tables, strict=True)
            tables = tuple(merge_tables(a, b, self.rows_max) for a, b in pairs)
        elif tier.open is not None:
            self._close(level, tier.open)
        tier.open = HistorySlice(start_ms, tables)
