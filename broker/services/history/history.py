"""A shard's task history, with one row per finished run. Older rows are packed into blocks.

    numbers     1 ...                                    checked    first ...
    rows        (deleted)  [thin] [thin] [ block ] [ block ] [ block ]  row row row  (in memory)
               HistoryTrim ^ HistoryThin ^      HistoryCheck ^  HistorySeal ^

Blocks are stored in the log. The state holds only 40 bytes per block: its log position, first row
number, time range and size. A block with rows that must outlive the others adds a bitmap of them;
see `retention.py`. Row numbers never change: an erased row stays as an empty placeholder, and a
thin block lists the numbers of its rows.
"""

from array import array
from bisect import bisect_left, bisect_right
from collections.abc import Iterable
from dataclasses import dataclass, field
from typing import Final

import msgspec

from broker.core.structures.sorted_ids import SortedIds, pack_numbers, unpack_numbers
from broker.wire.task_ends import EndState, TaskEnd, encode_end
from broker.wire.tasks import HistoryCheck, HistoryThin

Row = tuple[int, str, str, bytes]
"""One finished run in the history: an `EndedTask` whose `TaskEnd` is still encoded."""

ROW_BYTES: Final = 32
"""Bytes of overhead counted per row, in addition to its record."""
OPEN_BYTES_MAX: Final = 64 << 20
"""Maximum size of the in-memory rows that have not been packed into a block yet.

Beyond it, runs are counted in the statistics but not added to the history. A leader normally packs
rows long before this limit is reached.
"""
ERASED_VHOST: Final = "\0"
"""The virtual host of an erased row, which no search matches."""
_ERASED_END: Final = encode_end(TaskEnd("", "", EndState.IGNORED))


class HistoryState(msgspec.Struct, frozen=True, array_like=True):
    """The checkpointed form of a `ShardHistory`."""

    first: int = 1
    rows: list[Row] = []
    columns: list[bytes] = []
    bytes_before: int = 0
    is_off: bool = False
    limits_index: int = 0
    erased: dict[int, int] = {}
    checked: int = 0
    marks: dict[int, bytes] = {}
    thin: dict[int, int] = {}
    thinned_ms: int = 0
    deleted_ms: int = 0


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
    #: number of erased rows in the blocks that have any, keyed by the block's first row number
    erased: dict[int, int] = field(default_factory=dict)
    checked: int = 0  #: `marks` is complete for the blocks with lower row numbers
    #: bitmap of the rows to retain in the complete blocks that have any, keyed like `erased`
    marks: dict[int, bytes] = field(default_factory=dict)
    #: number of rows in each thin block, keyed like `erased`; they precede all complete blocks
    thin: dict[int, int] = field(default_factory=dict)
    thinned_ms: int = 0  #: no later row has been left out of a thin block
    deleted_ms: int = 0  #: no later row has been deleted or rejected regardless of its marks
    #: `ids` in log order, which differs from history order once a block has been replaced
    sorted_ids: SortedIds = field(init=False)

    def __post_init__(self) -> None:
        self.sorted_ids = SortedIds(pack_numbers([array("Q", sorted(self.ids))]))

    @property
    def run_count(self) -> int:
        """The number of retained rows that have not been erased."""
        count = sum(self.thin.values()) + self.next - self.complete_from
        return count - sum(self.erased.values()) - _count_erased(self.rows)

    @property
    def complete_from(self) -> int:
        """The number of the oldest row that follows the thin blocks."""
        return self.first_of(len(self.thin))

    @property
    def complete_bytes(self) -> int:
        """The total size of the blocks that are not thin."""
        return self._bytes_up_to(len(self.ids)) - self._bytes_up_to(len(self.thin))

    def first_of(self, at: int) -> int:
        """Return the first row number of a block, or of the in-memory rows after the last block."""
        return self.firsts[at] if at < len(self.firsts) else self.first

    def _bytes_up_to(self, at: int) -> int:
        return self.ends[at - 1] if at else self.bytes_before

    def marks_of(self, at: int) -> bytes | None:
        """Return the bitmap of a block's rows to retain, or None if it is thin or unchecked."""
        first = self.firsts[at]
        return self.marks.get(first, b"") if at >= len(self.thin) and first < self.checked else None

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

    def block_index(self, number: int) -> int | None:
        """Return the index of the block that contains a row, or None if no block does."""
        return bisect_right(self.firsts, number) - 1 if self.lowest <= number < self.first else None

    def add(self, row: Row) -> bool:
        """Append a row. Return False if it was rejected."""
        if self.is_off or self.open_bytes >= OPEN_BYTES_MAX:
            return False
        self.rows.append(row)
        self.open_bytes += len(row[3]) + ROW_BYTES
        return True

    def seal(self, id: int, first: int, count: int, size: int) -> None:
        """Replace the oldest in-memory rows with the block that was packed from them.

        Do nothing if those rows are no longer the oldest in memory.
        """
        if first != self.first or not 0 < count <= len(self.rows):
            return
        self.ends.append((self.ends[-1] if self.ends else self.bytes_before) + size)
        self.ids.append(id)
        self.sorted_ids.add(id)
        if erased := _count_erased(self.rows[:count]):
            self.erased[first] = erased
        self.firsts.append(first)
        self.oldest_ms.append(self.rows[0][0])
        self.newest_ms.append(self.rows[count - 1][0])
        self._drop_rows(count)

    def erase_open_rows(self, vhost: str, numbers: Iterable[int]) -> None:
        """Erase those of a virtual host's rows that are still in memory."""
        for number in numbers:
            if (
                self.first <= number < self.next
                and (row := self.rows[number - self.first])[1] == vhost
            ):
                self.rows[number - self.first] = erased_row(row)
                self.open_bytes += len(_ERASED_END) - len(row[3])

    def replace_block(self, old_id: int, id: int, first: int, size: int, erased: int) -> int:
        """Replace a block with a copy in which rows are erased. Return the old block's size.

        Do nothing if the block has been trimmed.
        """
        at = self.block_index(first)
        if at is None or self.ids[at] != old_id:
            return 0
        old_size = self.ends[at] - (self.ends[at - 1] if at else self.bytes_before)
        self._resize(at, size - old_size)
        self.ids[at], self.erased[first] = id, erased
        self.sorted_ids.discard(old_id)
        self.sorted_ids.add(id)
        return old_size

    def _resize(self, at: int, growth: int) -> None:
        self.ends[at:] = array("Q", map(growth.__add__, self.ends[at:]))

    def mark(self, command: HistoryCheck) -> None:
        """Store the result of checking the oldest unchecked blocks."""
        start = max(self.checked, self.lowest)
        if command.first <= start < command.before <= self.first:
            self.marks |= {first: rows for first, rows in command.marks.items() if first >= start}
            self.checked = command.before
            self.deleted_ms = max(self.deleted_ms, command.deleted_ms)

    def thin_out(self, id: int, command: HistoryThin, size: int) -> tuple[array[int], int]:
        """Replace the oldest complete blocks with a thin one. Return their IDs and total size.

        Do nothing unless the command starts at the oldest complete block.
        """
        at, before = len(self.thin), command.first + command.count
        if command.first != self.complete_from or not command.first < before <= self.checked:
            return _column(), 0
        end = bisect_left(self.firsts, before)
        ids, old_size = self.ids[at:end], self._bytes_up_to(end) - self._bytes_up_to(at)
        if len(command.offsets) < command.count:
            self.thinned_ms = self.newest_ms[end - 1]
        total = self.ends[end - 1]
        self._delete_blocks(at, end)
        if command.offsets:
            values = id, command.first, command.oldest_ms, command.newest_ms, total
            for column, value in zip(self._columns(), values, strict=True):
                column.insert(at, value)
            self.sorted_ids.add(id)
            self.thin[command.first] = len(command.offsets)
        freed = old_size - (size if command.offsets else 0)
        if freed < 0:
            self._resize(at, -freed)
        else:  # there are usually far fewer thin blocks than complete ones
            self.bytes_before += freed
            self.ends[:at] = array("Q", map(freed.__add__, self.ends[:at]))
        return ids, old_size

    def _delete_blocks(self, at: int, end: int) -> None:
        if end - at == len(self.ids):
            self.sorted_ids, self.erased, self.marks, self.thin = SortedIds(), {}, {}, {}
        else:
            for id, first in zip(self.ids[at:end], self.firsts[at:end], strict=True):
                self.sorted_ids.discard(id)
                for by_block in (self.erased, self.marks, self.thin):
                    by_block.pop(first, None)
        for column in self._columns():
            del column[at:end]

    def _blocks_below(self, before: int) -> int:
        if before >= self.first:
            return len(self.ids)
        return max(0, bisect_right(self.firsts, before) - 1)

    def newest_ms_below(self, before: int) -> int:
        """Return the time of the newest row that `trim(before)` would delete, or 0."""
        if count := len(self.rows) and max(0, min(before, self.next) - self.first):
            return self.rows[count - 1][0]
        gone = self._blocks_below(before)
        return self.newest_ms[gone - 1] if gone else 0

    def trim(self, before: int) -> int:
        """Delete the rows numbered below `before`, in whole blocks. Return the bytes freed."""
        freed = 0
        if gone := self._blocks_below(before):
            freed, self.bytes_before = self.ends[gone - 1] - self.bytes_before, self.ends[gone - 1]
            self._delete_blocks(0, gone)
        if before > self.first:
            self._drop_rows(min(before - self.first, len(self.rows)))
        return freed

    def _drop_rows(self, count: int) -> None:
        self.open_bytes -= size_of(self.rows[:count])
        del self.rows[:count]
        self.first += count

    def ids_between(self, low: int, high: int) -> array[int]:
        return self.sorted_ids.between(low, high)

    def _columns(self) -> tuple[array[int], ...]:
        return self.ids, self.firsts, self.oldest_ms, self.newest_ms, self.ends

    def state(self) -> HistoryState:
        columns = [pack_numbers([column]) for column in self._columns()] if self.ids else []
        return HistoryState(
            *(self.first, self.rows, columns, self.bytes_before),
            *(self.is_off, self.limits_index, self.erased),
            checked=self.checked,
            marks=self.marks,
            thin=self.thin,
            thinned_ms=self.thinned_ms,
            deleted_ms=self.deleted_ms,
        )

    def check(self) -> None:
        assert self.open_bytes == size_of(self.rows)
        assert list(self.sorted_ids) == sorted(self.ids) and self.erased.keys() <= set(self.firsts)
        for column in self._columns()[1:]:
            assert len(column) == len(self.ids) and list(column) == sorted(column)
        assert not self.firsts or self.firsts[-1] < self.first
        assert list(self.thin) == list(self.firsts[: len(self.thin)]) and self.checked <= self.first
        assert self.marks.keys() <= set(self.firsts[len(self.thin) :])


def erased_row(row: Row) -> Row:
    """Return the placeholder for an erased row."""
    return row[0], ERASED_VHOST, "", _ERASED_END


def _count_erased(rows: list[Row]) -> int:
    return [row[1] for row in rows].count(ERASED_VHOST)


def size_of(rows: list[Row]) -> int:
    """Return the size of these rows in bytes, including overhead."""
    return sum([len(row[3]) for row in rows]) + ROW_BYTES * len(rows)


def history_from(state: HistoryState) -> ShardHistory:
    """Rebuild a history from its checkpointed form."""
    ids, firsts, oldest_ms, newest_ms, ends = map(unpack_numbers, state.columns or 5 * [b""])
    return ShardHistory(
        *(state.first, state.rows, size_of(state.rows), ids, firsts, oldest_ms, newest_ms, ends),
        *(state.bytes_before, state.is_off, state.limits_index, state.erased),
        checked=state.checked,
        marks=state.marks,
        thin=state.thin,
        thinned_ms=state.thinned_ms,
        deleted_ms=state.deleted_ms,
    )
