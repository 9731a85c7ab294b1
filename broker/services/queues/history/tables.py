"""Packs, searches and merges the rows of a `QueueTable`.

Rows have a fixed size and are sorted by queue ID, so a query finds one without decoding the others.
A queue without messages or traffic has no row.
"""

from bisect import bisect_left
from collections.abc import Mapping
from hashlib import blake2b
from heapq import nlargest
from struct import Struct
from typing import Final

from broker.wire.queue_history import QueueTable

Row = tuple[int, ...]
"""The fields of a `QueueRow`. A plain tuple is several times faster to create."""

_ROW: Final = Struct("<q7I")
_ID: Final = Struct("<q")
_VALUE_MAX: Final = 2**32 - 1


def vhost_id(vhost: str) -> int:
    """Return the ID of a virtual host's row in the table of totals."""
    return int.from_bytes(blake2b(vhost.encode(), digest_size=8).digest(), "little", signed=True)


def idle_row(samples: int) -> Row:
    return samples, 0, 0, 0, 0, 0, 0


def merge_rows(a: Row, b: Row) -> Row:
    """Combine a queue's rows for two intervals by adding the counts and keeping the peaks."""
    return a[0] + b[0], a[1] + b[1], a[2] + b[2], *map(max, a[3:], b[3:])


def pack_table(rows: Mapping[int, Row], idle_samples: int, rows_max: int) -> QueueTable:
    """Build a table from at most `rows_max` rows, preferring the busiest queues."""
    ids = list(rows)
    if len(ids) > rows_max:
        ids = nlargest(rows_max, ids, key=lambda each: sum(rows[each][1:4]))
        idle_samples = 0  # a missing row no longer proves that a queue was idle
    return QueueTable(idle_samples, b"".join(_pack_row(id, rows[id]) for id in sorted(ids)))


def _pack_row(id: int, row: Row) -> bytes:
    if max(row) > _VALUE_MAX:
        row = tuple(min(value, _VALUE_MAX) for value in row)
    return _ROW.pack(id, *row)


def find_row(table: QueueTable, id: int) -> Row:
    """Return a queue's row. It has no samples if the table has a gap for the queue."""
    data = table.rows
    offsets = range(0, len(data), _ROW.size)
    index = bisect_left(offsets, (id,), key=lambda offset: _ID.unpack_from(data, offset))
    if index < len(offsets) and (row := _ROW.unpack_from(data, offsets[index]))[0] == id:
        return row[1:]
    return idle_row(table.idle_samples)


def merge_tables(a: QueueTable, b: QueueTable, rows_max: int) -> QueueTable:
    """Combine a shard's tables for two intervals."""
    first, second = ({row[0]: row[1:] for row in _ROW.iter_unpack(each.rows)} for each in (a, b))
    idle_a, idle_b = idle_row(a.idle_samples), idle_row(b.idle_samples)
    rows = {id: merge_rows(first.get(id, idle_a), second.get(id, idle_b)) for id in first | second}
    return pack_table(rows, a.idle_samples + b.idle_samples, rows_max)
