"""The history of one shard: a row for each ended task, the newest in memory, the others in the log.

    numbers     1 ...                                      first ...
    rows        (forgotten) [ block ] [ block ] [ block ]  row row row row
                  HistoryTrim ^                  HistorySeal ^

Of a block the state has 40 bytes: where it is in the log, its first row, its times and its size.
"""

from __future__ import annotations

from array import array
from bisect import bisect_left, bisect_right
from dataclasses import dataclass, field
from typing import Final, TypeAlias

import msgspec

from broker.structures.sorted_ids import numbers_from, packed_numbers

Row: TypeAlias = tuple[int, str, str, bytes]
"""An `EndedTask` whose `TaskEnd` is still encoded."""

ROW_BYTES: Final = 32
"""What a row counts beside its record."""
OPEN_BYTES_MAX: Final = 64 << 20
"""With so much in memory, further tasks are only counted. A leader seals rows long before."""


class HistoryState(msgspec.Struct, frozen=True, array_like=True):
    """The history in a checkpoint."""

    first: int = 1
    rows: list[Row] = []
    columns: list[bytes] = []
    bytes_before: int = 0
    is_off: bool = False
    limits_index: int = 0


def _column() -> array[int]:
    return array("Q")


@dataclass(slots=True)
class ShardHistory:
    """The rows and blocks of one shard, the oldest first. Their times never go back."""

    first: int = 1  #: the number of `rows[0]`
    rows: list[Row] = field(default_factory=list)
    open_bytes: int = 0  #: of `rows`
    ids: array[int] = field(default_factory=_column)  #: of each block: its `HistorySeal`
    firsts: array[int] = field(default_factory=_column)  #: the number of its first row
    oldest_ms: array[int] = field(default_factory=_column)
    newest_ms: array[int] = field(default_factory=_column)
    ends: array[int] = field(default_factory=_column)  #: bytes of all blocks ever, up to this one
    bytes_before: int = 0  #: of the forgotten blocks
    is_off: bool = False  #: no rows are added
    limits_index: int = 0  #: the entry of shard 0 whose limits the last trim has followed

    @property
    def next(self) -> int:
        """The number of the next row."""
        return self.first + len(self.rows)

    @property
    def lowest(self) -> int:
        """The number of the oldest row that is kept."""
        return self.firsts[0] if self.firsts else self.first

    @property
    def since_ms(self) -> int | None:
        """The time of that row; None if there is none."""
        if self.oldest_ms:
            return self.oldest_ms[0]
        return self.rows[0][0] if self.rows else None

    def bytes_since(self, at_ms: int) -> int:
        """Return the size of the blocks that have a row of this time or a later one."""
        at = bisect_left(self.newest_ms, at_ms)
        if at == len(self.ends):
            return 0
        return self.ends[-1] - (self.ends[at - 1] if at else self.bytes_before)

    def first_since(self, at_ms: int) -> int:
        """Return the number of the first row in these blocks, or behind all blocks."""
        at = bisect_left(self.newest_ms, at_ms)
        return self.firsts[at] if at < len(self.firsts) else self.first

    def add(self, row: Row) -> None:
        if not self.is_off and self.open_bytes < OPEN_BYTES_MAX:
            self.rows.append(row)
            self.open_bytes += len(row[3]) + ROW_BYTES

    def seal(self, id: int, first: int, count: int, size: int) -> None:
        """Replace the oldest rows by the block with this id, if it is made of them."""
        if first != self.first or not 0 < count <= len(self.rows):
            return
        self.ends.append((self.ends[-1] if self.ends else self.bytes_before) + size)
        self.ids.append(id)
        self.firsts.append(first)
        self.oldest_ms.append(self.rows[0][0])
        self.newest_ms.append(self.rows[count - 1][0])
        self._drop_rows(count)

    def trim(self, before: int) -> int:
        """Forget the rows with lower numbers, but no part of a block. Return the bytes freed."""
        gone = len(self.ids) if before >= self.first else bisect_right(self.firsts, before) - 1
        freed = 0
        if gone > 0:
            freed, self.bytes_before = self.ends[gone - 1] - self.bytes_before, self.ends[gone - 1]
            for column in self._columns():
                del column[:gone]
        if before > self.first:
            self._drop_rows(min(before - self.first, len(self.rows)))
        return freed

    def _drop_rows(self, count: int) -> None:
        self.open_bytes -= size_of(self.rows[:count])
        del self.rows[:count]
        self.first += count

    def ids_between(self, low: int, high: int) -> array[int]:
        return self.ids[bisect_left(self.ids, low) : bisect_right(self.ids, high)]

    def _columns(self) -> tuple[array[int], ...]:
        return self.ids, self.firsts, self.oldest_ms, self.newest_ms, self.ends

    def state(self) -> HistoryState:
        columns = [packed_numbers([column]) for column in self._columns()] if self.ids else []
        return HistoryState(
            self.first, self.rows, columns, self.bytes_before, self.is_off, self.limits_index
        )

    def check(self) -> None:
        assert self.open_bytes == size_of(self.rows)
        for column in self._columns():
            assert len(column) == len(self.ids) and list(column) == sorted(column)
        assert not self.firsts or self.firsts[-1] < self.first


def size_of(rows: list[Row]) -> int:
    """Return how many bytes these rows count."""
    return sum([len(row[3]) for row in rows]) + ROW_BYTES * len(rows)


def history_from(state: HistoryState) -> ShardHistory:
    """Return the history that had this state."""
    ids, firsts, oldest_ms, newest_ms, ends = map(numbers_from, state.columns or 5 * [b""])
    return ShardHistory(
        *(state.first, state.rows, size_of(state.rows), ids, firsts, oldest_ms, newest_ms, ends),
        *(state.bytes_before, state.is_off, state.limits_index),
    )
