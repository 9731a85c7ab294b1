"""The leader's in-memory cache of block summaries, which lets searches skip most blocks.

The caches of a node's shards share a size limit. At the limit, the largest cache first drops the
fingerprints of its oldest blocks, which only a search for a word, ID or name needs. Whole summaries
are evicted only if their other parts take more than half of the limit.

Eviction is by age instead of by last use, because a search that is larger than the cache would
otherwise evict each summary just before the next search needs it.
"""

from array import array
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, field
from typing import Any, Final

from msgspec.structs import replace

from broker.core.shard.shard import Shard
from broker.core.structures.sorted_ids import SortedIds
from broker.services.history.blocks import (
    Kind,
    Summary,
    decode_prints,
    decode_summary,
    with_masked_ids,
    with_rare_causes_folded,
)
from broker.services.history.machine import TaskMachine
from broker.wire.tasks import HistorySeal

READ_AHEAD: Final = 25
"""Number of blocks that a new leader reads per tick until it has cached all summaries that fit."""
EVICTED_MAX: Final = 1000
"""Number of trimmed blocks that are evicted per step. The rest follow in the next ticks."""
CAUSES_BYTES_MAX: Final = 2048
"""Maximum size of a block's cached failure causes. Larger lists are read from disk."""
ON_DISK: Final = b"on disk"
KINDS_BYTES_MAX: Final = 16 << 20
"""Size of the interned kinds at which a new table is started, unless the cache is small.

Their numbers must fit in 16 bits.
"""
ENTRY_BYTES: Final = 600
KIND_BYTES: Final = 370
"""Memory for the Python objects of a cached summary and of an interned kind, without their data."""


def block_of(shard: Shard, id: int) -> HistorySeal:
    """Read a retained history block from the log.

    The block is not cached, because decoding it costs far more than reading it.
    """
    command = shard.read_value_command(id, cache=False)
    assert isinstance(command, HistorySeal), (shard.number, id)
    return command


@dataclass(slots=True, eq=False)
class _KindTable:
    """Interned kinds, because most blocks share the same ones. Its last user frees it."""

    kinds: list[Kind] = field(default_factory=list)
    numbers: dict[Kind, int] = field(default_factory=dict)  #: the index of each of `kinds`
    size: int = 0
    users: int = 0


@dataclass(slots=True)
class InternedKinds(Sequence[Kind]):
    """A block's kinds as numbers, which unlike references cost the garbage collector no time."""

    table: _KindTable
    numbers: array[int]

    def __len__(self) -> int:
        return len(self.numbers)

    def __iter__(self) -> Iterator[Kind]:
        return map(self.table.kinds.__getitem__, self.numbers)

    def __getitem__(self, at: Any) -> Any:
        return list(self)[at]

    def has_match(self, matches: Callable[[Kind], bool], rejected: dict[object, set[int]]) -> bool:
        """Return whether any kind matches. `rejected` remembers those that did not, by table."""
        known = rejected.setdefault(self.table, set())
        if known.issuperset(self.numbers):
            return False
        if any(matches(self.table.kinds[at]) for at in self.numbers if at not in known):
            return True
        known.update(self.numbers)
        return False


@dataclass(slots=True)
class _Entry:
    """What the cache holds for a block besides its summary."""

    table: _KindTable
    size: int  #: bytes, without the fingerprints and the table
    derived: list[bytes | None]  #: the results of `causes`, indexed by its `fold` argument


class SummaryCache:
    """The cached block summaries of one shard, keyed by block ID."""

    def __init__(
        self, bytes_max: int = 0, group: Callable[[], Sequence[SummaryCache]] | None = None
    ) -> None:
        """Create an empty cache. `group` returns all caches that share `bytes_max`."""
        self.known: dict[int, Summary] = {}  #: `prints` is empty if they have been dropped
        self._bytes_max, self._group = bytes_max, group
        self._entries: dict[int, _Entry] = {}
        self._ids, self._ids_with_prints = SortedIds(), SortedIds()
        self._prints_bytes = self._other_bytes = 0
        self._table = _KindTable()
        self._trimmed: list[int] = []
        self._unread = 1 << 63  #: blocks with lower IDs may not be cached yet

    @property
    def size(self) -> int:
        """The memory that this cache uses, in bytes."""
        return self._prints_bytes + self._other_bytes

    def add(self, id: int, block: HistorySeal) -> Summary:
        """Return the whole summary of a block, and cache as much of it as the limit allows."""
        if (known := self.known.get(id)) is None:
            summary = self._add_entry(id, decode_summary(block.summary))
        elif known.prints:
            return known
        else:
            summary = replace(known, prints=decode_prints(block.summary))
        self.known[id] = summary
        self._ids_with_prints.add(id)
        self._prints_bytes += len(summary.prints)
        self._shrink()
        return summary

    def _add_entry(self, id: int, summary: Summary) -> Summary:
        if self._table.size > min(KINDS_BYTES_MAX, self._bytes_max // 8):
            self._table.numbers.clear()
            self._table = _KindTable()
        table = self._table
        new = [kind for kind in summary.kinds if kind not in table.numbers]
        table.numbers.update({kind: at for at, kind in enumerate(new, len(table.kinds))})
        table.kinds += new
        added = sum(KIND_BYTES + _text_bytes(kind) for kind in new)
        table.size, table.users = table.size + added, table.users + 1
        kinds = InternedKinds(table, array("H", [table.numbers[k] for k in summary.kinds]))
        causes = summary.causes if len(summary.causes) <= CAUSES_BYTES_MAX else ON_DISK
        size = ENTRY_BYTES + 2 * len(kinds) + len(causes)
        size += len(summary.roots or b"") + len(summary.stopped_roots or b"")
        self._entries[id] = _Entry(table, size, [None, None])
        self._ids.add(id)
        self._other_bytes += size + added
        return replace(summary, kinds=kinds, causes=causes)

    def _shrink(self) -> None:
        """Evict from the largest caches of the group until it is within the limit."""
        caches = [self] if self._group is None else self._group()
        while (size := sum(each.size for each in caches)) > self._bytes_max:
            if 2 * sum(each._prints_bytes for each in caches) > size:
                largest = max(caches, key=lambda each: each._prints_bytes)
                largest._drop_prints(largest._ids_with_prints.first)
            else:
                largest = max(caches, key=lambda each: each._other_bytes)
                largest.evict(largest._ids.first)

    def _drop_prints(self, id: int) -> None:
        self._prints_bytes -= len(self.known[id].prints)
        self.known[id] = replace(self.known[id], prints=b"")
        self._ids_with_prints.discard(id)

    def causes(self, shard: Shard, id: int, *, fold: bool) -> tuple[bytes, int]:
        """Return a block's encoded failure causes, and the cost of getting them.

        The cost is in units of search work (see `broker.services.history.search`).

        Args:
            fold: Whether to merge rare causes. The result is cached, because dashboards repeat
                the same search.
        """
        summary, entry, units = self.known.get(id), self._entries.get(id), 0
        if entry is not None and (cached := entry.derived[fold]) is not None:
            return cached, units
        if summary is None or summary.causes == ON_DISK:
            summary = decode_summary(block_of(shard, id).summary)
            units = 100 + len(summary.kinds) // 2
        packed = summary.causes
        if not packed or (summary.masks_ids and not fold):
            return packed, units
        if not summary.masks_ids:
            units += len(packed) // 40
            packed = with_masked_ids(packed)
        if fold:
            units += len(packed) // 100
            packed = with_rare_causes_folded(packed)
        if entry is not None and len(packed) <= CAUSES_BYTES_MAX:
            entry.derived[fold] = packed
            entry.size += len(packed)
            self._other_bytes += len(packed)
            self._shrink()
        return packed, units

    def read_ahead(self, shard: Shard) -> bool:
        """Load the next batch of block summaries into the cache, newest first.

        Trimmed blocks are evicted first. Return False if there was nothing left to do.
        """
        if self._trimmed:
            self._evict_batch()
            return True
        if not self._unread:
            return False
        ids = shard.machine[TaskMachine].history.ids_between(0, self._unread - 1)
        end = len(ids)
        self._unread = ids[end - READ_AHEAD] if end > READ_AHEAD else 0
        for id in reversed(ids[max(0, end - READ_AHEAD) : end]):
            if id not in self.known:
                self.add(id, block_of(shard, id))
            if id not in self.known:  # no older one would fit either
                self._unread = 0
                break
        return True

    def evict_trimmed(self, shard: Shard) -> None:
        """Evict the summaries of blocks that have been trimmed from the history."""
        self._trimmed = list(self.known.keys() - shard.machine[TaskMachine].history.ids)
        self._evict_batch()

    def _evict_batch(self) -> None:
        for id in self._trimmed[-EVICTED_MAX:]:
            self.evict(id)
        del self._trimmed[-EVICTED_MAX:]

    def evict(self, id: int) -> None:
        if (entry := self._entries.pop(id, None)) is None:
            return
        self._prints_bytes -= len(self.known.pop(id).prints)
        self._other_bytes -= entry.size
        self._ids.discard(id)
        self._ids_with_prints.discard(id)
        entry.table.users -= 1
        if not entry.table.users:
            self._other_bytes -= entry.table.size
            if entry.table is self._table:
                self._table = _KindTable()


def _text_bytes(kind: Kind) -> int:
    vhost, queue, task, _, error = kind
    text = vhost + queue + task + error
    return len(text) if text.isascii() else 4 * len(text) + 100
