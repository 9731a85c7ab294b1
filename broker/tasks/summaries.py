"""The leader's in-memory cache of block summaries, which lets searches skip most blocks."""

from __future__ import annotations

from typing import Final

from msgspec.structs import replace

from broker.shard.shard import Shard
from broker.tasks.blocks import (
    Kind,
    Summary,
    decode_summary,
    with_masked_ids,
    with_rare_causes_folded,
)
from broker.tasks.machine import TaskMachine
from broker.wire.tasks import HistorySeal

READ_AHEAD: Final = 25
"""Number of blocks that a new leader reads per tick until it has cached all summaries."""
CAUSES_BYTES_MAX: Final = 2048
"""Maximum size of a block's cached failure causes. Larger lists are read from disk."""
ON_DISK: Final = b"on disk"
KINDS_MAX: Final = 10_000


def block_of(shard: Shard, id: int) -> HistorySeal:
    """Read a retained history block from the log.

    The block is not cached, because decoding it costs far more than reading it.
    """
    command = shard.read_value_command(id, cache=False)
    assert isinstance(command, HistorySeal), (shard.number, id)
    return command


class SummaryCache:
    """The cached block summaries of one shard, keyed by block ID."""

    def __init__(self) -> None:
        self.known: dict[int, Summary] = {}
        self._kinds: dict[Kind, Kind] = {}  #: interned, because most blocks share the same kinds
        self._derived: dict[bool, dict[int, bytes]] = {False: {}, True: {}}
        """The cached results of `causes`, keyed by its `fold` argument and then by block ID."""
        self._unread = 1 << 63  #: blocks with lower IDs may not be cached yet

    def add(self, id: int, block: HistorySeal) -> Summary:
        """Cache and return the summary of a block."""
        summary = decode_summary(block.summary)
        if len(self._kinds) > KINDS_MAX:
            self._kinds.clear()
        kinds = tuple([self._kinds.setdefault(kind, kind) for kind in summary.kinds])
        causes = summary.causes if len(summary.causes) <= CAUSES_BYTES_MAX else ON_DISK
        summary = self.known[id] = replace(summary, kinds=kinds, causes=causes)
        return summary

    def causes(self, shard: Shard, id: int, *, fold: bool) -> tuple[bytes, int]:
        """Return a cached block's encoded failure causes, and the cost of getting them.

        The cost is in units of search work (see `broker.tasks.search`).

        Args:
            fold: Whether to merge rare causes. The result is cached, because dashboards repeat
                the same search.
        """
        summary, units = self.known[id], 0
        if (cached := self._derived[fold].get(id)) is not None:
            return cached, units
        packed = summary.causes
        if packed == ON_DISK:
            packed, units = decode_summary(block_of(shard, id).summary).causes, 100
        if not packed or (summary.masks_ids and not fold):
            return packed, units
        if not summary.masks_ids:
            units += len(packed) // 40
            packed = with_masked_ids(packed)
        if fold:
            units += len(packed) // 100
            packed = with_rare_causes_folded(packed)
        if len(packed) <= CAUSES_BYTES_MAX:
            self._derived[fold][id] = packed
        return packed, units

    def read_ahead(self, shard: Shard) -> bool:
        """Load the next batch of block summaries into the cache, newest first.

        Return False if there were none left to load.
        """
        if not self._unread:
            return False
        ids = shard.machine[TaskMachine].history.ids_between(0, self._unread - 1)
        end = len(ids)
        for id in reversed(ids[max(0, end - READ_AHEAD) : end]):
            if id not in self.known:
                self.add(id, block_of(shard, id))
        self._unread = ids[end - READ_AHEAD] if end > READ_AHEAD else 0
        return True

    def evict_trimmed(self, shard: Shard) -> None:
        """Evict the summaries of blocks that have been trimmed from the history."""
        for id in self.known.keys() - shard.machine[TaskMachine].history.ids:
            self.evict(id)

    def evict(self, id: int) -> None:
        self.known.pop(id, None)
        for cache in self._derived.values():
            cache.pop(id, None)
