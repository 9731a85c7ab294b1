"""Builds the next archive block incrementally from the oldest in-memory results."""

from collections import Counter
from collections.abc import Container
from typing import Final

from broker.core.shard.shard import Shard
from broker.services.results.archive.index import cell_of, table_of
from broker.services.results.archive.pages import PageWriter
from broker.services.results.machine import ResultMachine
from broker.services.results.records import IS_EXPENDABLE, IS_NUMBER, expiry_of, unpack
from broker.wire.results import ResultsSeal

BLOCK_RESULTS: Final = 2048
BLOCK_BYTES: Final = 1 << 20
"""Maximum number of candidate results, and of uncompressed bytes, for one archive block.

Only about 1,200 of the candidates fit. The others hash to an index cell that an older result
already uses, and are left for the next block.
"""
LARGE_BYTES: Final = 64 << 10
"""Size in bytes of the largest value that is archived.

Archiving a larger value would save little, because its in-memory record takes less than 0.5% of the
value's size.
"""
STEP_RESULTS: Final = 128
STEP_BYTES: Final = 2 << 20
"""Limits for one build step: the number of results, and the approximate bytes read from the log."""


def _lifetime_class(packed: bytes, now_ms: int) -> int:
    """Classify a record by remaining lifetime.

    A block is kept until its last result expires, so it should hold results with similar lifetimes.
    """
    expires_ms = expiry_of(packed)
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
        """Copy the next batch of values into the block, and return whether it is complete."""
        shard, pages = self._shard, self._pages
        read_max = shard.bytes_read + STEP_BYTES
        for _ in range(STEP_RESULTS):
            if not self._left or pages.size >= BLOCK_BYTES:
                return True
            key, packed = self._left.pop()
            cell = cell_of(key)
            if cell in self._cells or self._machine.packed_record(key) != packed:
                continue
            place, flags, _ = unpack(packed)
            value = b"" if flags & IS_NUMBER else shard.read_value_command(place).value
            if flags & IS_EXPENDABLE and len(value) <= LARGE_BYTES:
                self.keys.append(key)
                self._cells.add(cell)
                self._records.append(packed)
                pages.add(value)
            else:
                self._skipped.append(key)
            read_max -= len(value)
            if shard.bytes_read >= read_max:
                break
        return False

    def finish(self, changing: Container[bytes]) -> ResultsSeal:
        """Return the command that stores the finished block.

        `changing` contains the keys that queued commands may modify. Those results stay in memory.
        """
        stale = tuple(slot for slot, key in enumerate(self.keys) if key in changing)
        keys, records = b"".join(self.keys), b"".join(self._records)
        skipped, fingerprints = b"".join(self._skipped), table_of(self.keys)
        return ResultsSeal(keys, records, self._pages.finish(), stale, skipped, fingerprints)
