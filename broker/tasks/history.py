"""A shard's task history, with one row per finished run. Older rows are packed into blocks.

    numbers     1 ...                                      first ...
    rows        (deleted)   [ block ] [ block ] [ block ]  row row row row   (in memory)
                  HistoryTrim ^                  HistorySeal ^

Blocks are stored in the log. The state holds only 40 bytes per block: its log position, first row
number, time range and size.
"""

from __future__ import annotations

from array import array
from bisect import bisect_left, bisect_right
from dataclasses import dataclass, field
from typing import Final, TypeAlias

import msgspec

from broker.structures.sorted_ids import pack_numbers, unpack_numbers

Row: TypeAlias = tuple[int, str, str, bytes]
"""One finished run in the history: an `EndedTask` whose `TaskEnd` is still encoded."""

ROW_BYTES: Final = 32
"""Bytes of overhead counted per row, in addition to its record."""
OPEN_BYTES_MAX: Final = 64 << 20
"""Maximum size of the in-memory rows that have not been packed into a block yet.

Beyond it, runs are counted in the statistics but not added to the history. A leader normally packs
rows long before this limit is reached.
"""


class HistoryState(msgspec.Struct, frozen=True, array_like=True):
    """The checkpointed form of a `ShardHistory`."""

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
    """The rows and blocks of one shard, oldest first. Their timestamps never decrease."""

    first: int = 1  #: row number of `rows[0]`
    rows: list[Row] = field(default_factory=list)
    open_bytes: int = 0  #: size of `rows`
    ids: array[int] = field(default_factory=_column)  #: command ID of each block's `HistorySeal`
    firsts: array[int] = field(default_factory=_column)  #: number of each block's first row
    oldest_ms: array[int] = field(default_factory=_column)
    newest_ms: array[int] = field(default_factory=_column)
    ends: array[int] = field(default_factory=_column)  #: cumulative size up to each block
    bytes_before: int = 0  #: total size of the deleted blocks
    is_off: bool = False  #: whether the task history is disabled
    #: log index, in the metadata shard, of the retention limits that were last applied
    limits_index: int = 0

    @property
    def next(self) -> int:
        """The number that the next row will get."""
        return self.first + len(self.rows)

    @property
    def lowest(self) -> int:
        """The number of the oldest retained row."""
        return self.firsts[0] if self.firsts else self.first

    @property
    def since_ms(self) -> int | None:
        """The time of the oldest retained row, or None if the history is empty."""
        if self.oldest_ms:
            return self.oldest_ms[0]
        return self.rows[0][0] if self.rows else None

    def bytes_since(self, at_ms: int) -> int:
        """Return the total size of the blocks that contain rows from `at_ms` or later."""
        at = bisect_left(self.newest_ms, at_ms)
        if at == len(self.ends):
            return 0
        return self.ends[-1] - (self.ends[at - 1] if at else self.bytes_before)

    def first_since(self, at_ms: int) -> int:
        """Return the row number at which to cut the history to keep all rows since `at_ms`.

        This is the first row of the oldest block that has rows from `at_ms` or later. If there is
        no such block, it is the first in-memory row.
        """
        at = bisect_left(self.newest_ms, at_ms)
        return self.firsts[at] if at < len(self.firsts) else self.first

    def add(self, row: Row) -> None:
        if not self.is_off and self.open_bytes < OPEN_BYTES_MAX:
            self.rows.append(row)
            self.open_bytes += len(row[3]) + ROW_BYTES

    def seal(self, id: int, first: int, count: int, size: int) -> None:
        """Replace the oldest in-memory rows with the block that was packed from them.

        Do nothing if those rows are no longer the oldest in memory.
        """
        if first != self.first or not 0 < count <= len(self.rows):
            return
        self.ends.append((self.ends[-1] if self.ends else self.bytes_before) + size)
        self.ids.append(id)
        self.firsts.append(first)
        self.oldest_ms.append(self.rows[0][0])
        self.newest_ms.append(self.rows[count - 1][0])
        self._drop_rows(count)

    def trim(self, before: int) -> int:
        """Delete the rows numbered below `before`, in whole blocks. Return the bytes freed."""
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
        columns = [pack_numbers([column]) for column in self._columns()] if self.ids else []
        return HistoryState(
            self.first, self.rows, columns, self.bytes_before, self.is_off, self.limits_index
        )

    def check(self) -> None:
        assert self.open_bytes == size_of(self.rows)
        for column in self._columns():
            assert len(column) == len(self.ids) and list(column) == sorted(column)
        assert not self.firsts or self.firsts[-1] < self.first


def size_of(rows: list[Row]) -> int:
    """Return the size of these rows in bytes, including overhead."""
    return sum([len(row[3]) for row in rows]) + ROW_BYTES * len(rows)


def history_from(state: HistoryState) -> ShardHistory:
    """Rebuild a history from its checkpointed form."""
    ids, firsts, oldest_ms, newest_ms, ends = map(unpack_numbers, state.columns or 5 * [b""])
    return ShardHistory(
        *(state.first, state.rows, size_of(state.rows), ids, firsts, oldest_ms, newest_ms, ends),
        *(state.bytes_before, state.is_off, state.limits_index),
    )
