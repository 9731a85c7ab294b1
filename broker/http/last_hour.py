"""Sums all nodes' message counts for the last hour, leaving gaps where data is missing.

n1            5 5 5 5 5 5 5 5
n2            3 3 3 .              n2 stopped; the other nodes have a copy of its rows
n2 restarted          3 3 3
the cluster   8 8 8 - - 8 8 8      the last counts before the stop are lost
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, Final

import msgspec

from broker.wire.status import Hour

ROW_S: Final = 10
LOST_ROWS: Final = 2
"""Number of intervals that are treated as unknown after the last report of a stopped node.

The node may have counted messages in them that it never reported.
"""


class LastHour(msgspec.Struct, frozen=True, kw_only=True):
    """Message counts in intervals of `row_s` seconds, oldest first. Unknown values are null."""

    ends_ms: int  #: end of the last interval, in Unix milliseconds
    row_s: int = ROW_S
    published: list[int | None] = []
    delivered: list[int | None] = []
    acked: list[int | None] = []
    ready: list[int | None] = []  #: ready messages at the end of each interval


def last_hour(hours: Mapping[str, Hour], ended: Mapping[int, Hour]) -> LastHour | None:
    """Sum the message counts of all nodes, or return None if no node has reported any.

    Args:
        hours: The counts that running nodes report, by node name.
        ended: Copies of the counts of stopped nodes, by boot ID.
    """
    boots = {hour.boot for hour in hours.values()}
    told = [hour for hour in hours.values() if hour.newest]
    if not told:
        return None
    # Omit an interval that some nodes have not finished, because its sum would be too low.
    newest = max(hour.newest for hour in told)
    ends = min(hour.newest for hour in told if hour.newest >= newest - 1)
    told += [hour for boot, hour in ended.items() if boot not in boots]
    rows = max(0, min(3600 // ROW_S, max(ends - hour.newest + len(hour.ready) for hour in told)))
    first = ends - rows + 1
    lost = {row for hour in told for row in range(hour.newest + 1, hour.newest + 1 + LOST_ROWS)}

    def column(name: str) -> list[int | None]:
        sums: list[int | None] = [None] * rows
        for hour in told:
            counts = getattr(hour, name)
            begins = hour.newest - len(counts) + 1
            for row in range(max(first, begins), min(ends, hour.newest) + 1):
                if row not in lost:
                    sums[row - first] = (sums[row - first] or 0) + counts[row - begins]
        return sums

    columns: dict[str, Any] = {
        name: column(name) for name in ("published", "delivered", "acked", "ready")
    }
    return LastHour(ends_ms=ends * ROW_S * 1000, **columns)
