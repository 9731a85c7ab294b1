"""The last hour of the queue history's cluster totals, as `GET /overview` returns it."""

from __future__ import annotations

from collections.abc import Mapping

import msgspec

from broker.wire.queue_history import KEPT_MS, SAMPLE_MS, ClusterTotals


class LastHour(msgspec.Struct, frozen=True, kw_only=True):
    """Message counts in intervals of `row_s` seconds, oldest first. Unknown values are null."""

    ends_ms: int  #: end of the last interval, in Unix milliseconds
    row_s: int = SAMPLE_MS // 1000
    published: list[int | None] = []
    delivered: list[int | None] = []
    acked: list[int | None] = []
    ready: list[int | None] = []  #: ready messages at the end of each interval


def last_hour(totals: Mapping[int, ClusterTotals], now_ms: int) -> LastHour:
    """Arrange the totals, which are keyed by start time, in columns."""
    ends_ms = now_ms - now_ms % SAMPLE_MS
    if ends_ms - SAMPLE_MS not in totals:  # its samples may not have been collected yet
        ends_ms -= SAMPLE_MS
    first_ms = max(ends_ms - KEPT_MS[SAMPLE_MS], min(totals, default=ends_ms))
    rows = [totals.get(at_ms, ClusterTotals()) for at_ms in range(first_ms, ends_ms, SAMPLE_MS)]
    return LastHour(
        ends_ms=ends_ms,
        published=[row.published for row in rows],
        delivered=[row.delivered for row in rows],
        acked=[row.acked for row in rows],
        ready=[row.ready for row in rows],
    )
