"""Per-queue statistics: messages published, delivered and acknowledged per second.

Messages are counted in time slices of about a second. The rates are computed from the last few
completed slices and their exact durations.

The shard leader keeps these counts outside the replicated state, so they restart from zero after a
leader change.
"""

from collections import deque
from dataclasses import dataclass, field
from typing import Final, NamedTuple

SLICE_MS: Final = 1000
SLICES: Final = 5

Row = list[int]
"""A queue's counts of published, delivered and acknowledged messages in one time slice.

This is a mutable list because every message increments one of the counts.
"""


class Rate(NamedTuple):
    """A queue's publish, delivery and acknowledgement rates, in messages per second."""

    published: float = 0.0
    delivered: float = 0.0
    acked: float = 0.0


IDLE_RATE: Final = Rate()


class _Slice(NamedTuple):
    """The counts for one time slice."""

    ms: int
    rows: dict[int, Row]


@dataclass(slots=True)
class Rates:
    """Per-queue message counts over the last `SLICES` seconds."""

    since_ms: int  #: start of the current slice, on a monotonic clock
    _now: dict[int, Row] = field(default_factory=dict)
    _past: deque[_Slice] = field(default_factory=lambda: deque(maxlen=SLICES))
    _untaken: dict[int, Row] = field(default_factory=dict)
    """The counts since the last `take_counts`, minus those of the current slice."""

    def row(self, queue: int) -> Row:
        """Return a queue's mutable counts for the current slice."""
        row = self._now.get(queue)
        if row is None:
            row = self._now[queue] = [0, 0, 0]
        return row

    def tick(self, now_ms: int) -> None:
        """Start a new time slice if the current slice is at least `SLICE_MS` old."""
        if now_ms - self.since_ms >= SLICE_MS:
            self._past.append(_Slice(now_ms - self.since_ms, self._now))
            self._add_current_slice()
            self._now, self.since_ms = {}, now_ms

    def take_counts(self) -> dict[int, Row]:
        """Return the counts since the last call, for the queues that had any traffic."""
        self._add_current_slice()
        counts = {queue: row for queue, row in self._untaken.items() if any(row)}
        self._untaken = {queue: [-count for count in row] for queue, row in self._now.items()}
        return counts

    def _add_current_slice(self) -> None:
        untaken = self._untaken
        for queue, (published, delivered, acked) in self._now.items():
            before = untaken.get(queue, (0, 0, 0))
            untaken[queue] = [before[0] + published, before[1] + delivered, before[2] + acked]

    def rate_of_queue(self, queue: int) -> Rate:
        """Return a queue's message rates over the last few seconds."""
        rows = [row for slice in self._past if (row := slice.rows.get(queue)) is not None]
        if not rows:
            return IDLE_RATE  # the common case
        duration_ms = sum(slice.ms for slice in self._past)
        sums = (sum(column) for column in zip(*rows, strict=True))
        return Rate(*(round(count * 1000 / duration_ms, 1) for count in sums))
