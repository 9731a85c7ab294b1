"""Builds the next block from the oldest results in memory, a few values at a time."""

from __future__ import annotations

from collections import Counter
from collections.abc import Container
from typing import Final

from broker.results.archive.index import cell_of, table_of
from broker.results.archive.pages import PageWriter
from broker.results.machine import ResultMachine
from broker.results.records import IS_EXPENDABLE, IS_NUMBER, unpack
from broker.shard.shard import Shard
from broker.wire.results import ResultsSeal

BLOCK_RESULTS: Final = 2048
BLOCK_BYTES: Final = 1 << 20
"""A block is chosen from this many results, and ends with this many bytes before compression.
It gets about 1,200. The others have the same cell as an older one, and wait for the next."""
LARGE_BYTES: Final = 64 << 10
"""A larger value is not copied: its record in memory costs less than 0.5% of its size."""
STEP_RESULTS: Final = 128
STEP_BYTES: Final = 2 << 20
"""One step reads at most this many results, and about this many bytes of log entries."""


def _lifetime_class(packed: bytes, now_ms: int) -> int:
    """A block stays until its last result expires, so it gets results with similar lifetimes."""
    expires_ms = unpack(packed).expires_ms
    return max(0, expires_ms - now_ms).bit_length() // 2 if expires_ms else -1


class BlockBuilder:
    def __init__(self, shard: Shard, count: int) -> None:
        self._shard, self._machine = shard, shard.machine[ResultMachine]
        oldest = self._machine.oldest_records(count)
        classes = [_lifetime_class(packed, shard.machine.now_ms) for _, packed in oldest]
        ((chosen, _),) = Counter(classes).most_common(1)
        self._left = [each for each, of in zip(oldest, classes, strict=True) if of == chosen][::-1]
        self._pages = PageWriter()
        self.keys: list[bytes] = []
        self._cells: set[int] = set()
        self._records: list[bytes] = []
        self._skipped: list[bytes] = []

    def step(self) -> bool:
        """Copy some values. Return whether the block is complete."""
        shard, pages = self._shard, self._pages
        read_max = shard.bytes_read + STEP_BYTES
        for _ in range(STEP_RESULTS):
            if not self._left or pages.size >= BLOCK_BYTES:
                return True
            key, packed = self._left.pop()
            if self._machine.packed_record(key) != packed or cell_of(key) in self._cells:
                continue
            place, flags, _ = unpack(packed)
            value = b"" if flags & IS_NUMBER else shard.stored(place).value
            if flags & IS_EXPENDABLE and len(value) <= LARGE_BYTES:
                self.keys.append(key)
                self._cells.add(cell_of(key))
                self._records.append(packed)
                pages.add(value)
            else:
                self._skipped.append(key)
            read_max -= len(value)
            if shard.bytes_read >= read_max:
                break
        return False

    def finish(self, changing: Container[bytes]) -> ResultsSeal:
        """changing: keys of commands that the log may order after this block."""
        stale = tuple(slot for slot, key in enumerate(self.keys) if key in changing)
        keys, records = b"".join(self.keys), b"".join(self._records)
        skipped, fingerprints = b"".join(self._skipped), table_of(self.keys)
        return ResultsSeal(keys, records, self._pages.finish(), stale, skipped, fingerprints)
