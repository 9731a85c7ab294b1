"""Classifies this node's disk as fast, slow or stalled, based on its write latency.

A disk becomes *slow* when its writes have taken far longer than another node's for 1.5 s. The node
then hands over its shards and clients. The disk counts as fast again once its writes have been fast
for 30 s. That period doubles each time the disk becomes slow again soon after recovering.

A node compares itself only with nodes that could lead in its place. So nothing moves if all disks
are slow, and no shard moves to a node that reports a slow disk.

The event loop writes to a fast disk itself. Otherwise a background thread writes while the loop
continues. The write in progress then also counts toward the latency, and the disk is *stalled* if
that write doesn't finish.
"""

import math
from collections import deque
from statistics import median_low
from typing import Final

WRITES: Final = 5
"""Number of recent writes whose median is the disk's latency. The median ignores outliers."""
SLOW_US: Final = 50_000
SLOWER: Final = 5
"""How many times slower than a peer's disk a disk must be to count as slow.

Its writes must also take at least `SLOW_US`.
"""
SLOW_FOR_MS: Final = 1500
RECOVERY_MS: Final = 30_000
RECOVERY_MS_MAX: Final = 32 * 60_000
RELAPSE_MS: Final = 60 * 60_000
"""If a disk becomes slow again within this time of recovering, its recovery period doubles."""

HICCUP_US: Final = 200_000
WARY_MS: Final = 60_000
"""How long writes stay in the background thread after a single write exceeded `HICCUP_US`."""
STALLED_MS_MIN: Final = 3000
STALLED_MS_MAX: Final = 30_000
"""Lower and upper bounds on how long a write may take before the disk counts as stalled.

Within these bounds, the timeout is `SLOWER` times the write latency of a majority of the nodes.
"""


class DiskSpeed:
    """Tracks recent write latency and derives whether the disk is slow or stalled."""

    def __init__(self, thread_us: int) -> None:
        """Create the tracker. Writes move to a background thread at a latency of `thread_us`.

        See `Config.write_thread_us`.
        """
        self.is_slow = False
        self.is_stalled = False
        self.wants_thread = not thread_us  #: the next write should use the background thread
        self.is_writing = False  #: a background write is in progress
        #: duration of the background write so far, measured with ticks to exclude node pauses
        self.writing_ms = 0
        self._thread_us = thread_us
        self._writes_us: deque[int] = deque(maxlen=WRITES)
        self._wary_ms = 0  #: time left of the `WARY_MS` period after a very slow write
        self._ticked = False  #: a tick has occurred during the current write
        #: when the latency crossed the threshold for changing `is_slow`
        self._since_ms: int | None = None
        self._quick_for_ms = RECOVERY_MS
        self._recovered_ms: int | None = None

    @property
    def write_us(self) -> int:
        """The current write latency in microseconds, or 0 if it is not known yet."""
        usual = max(1, median_low(self._writes_us)) if len(self._writes_us) == WRITES else 0
        return max(usual, 1000 * self.writing_ms)

    def record_write(self, taken_us: int) -> None:
        """Record the duration of a durable write."""
        self._writes_us.append(taken_us)
        if taken_us >= HICCUP_US:
            self._wary_ms = WARY_MS
        if self.wants_thread or self._wary_ms or taken_us >= self._thread_us:
            self.wants_thread = bool(self._wary_ms) or self.write_us >= self._thread_us

    def finish_background_write(self) -> None:
        """Record that the background write has finished."""
        self.is_writing = self.is_stalled = self._ticked = False
        self.writing_ms = 0

    def tick(self, passed_ms: int) -> None:
        """Advance the timers by `passed_ms`."""
        self._wary_ms = max(0, self._wary_ms - passed_ms)
        if self._ticked:
            self.writing_ms += passed_ms
        self._ticked = self.is_writing

    @property
    def may_stall(self) -> bool:
        """Whether the current write has run long enough to be checked for a stall."""
        return not self.is_stalled and self.writing_ms >= STALLED_MS_MIN

    def update_stalled(self, majority_us: float) -> bool:
        """Decide whether the current write has stalled, and return the new `is_stalled`.

        `majority_us` is the write latency of a majority of the nodes. Call this only if `may_stall`
        is true.
        """
        self.is_stalled = self.writing_ms >= min(SLOWER * majority_us / 1000, STALLED_MS_MAX)
        return self.is_stalled

    def update_slow(self, now_ms: int, others_us: list[int]) -> bool:
        """Decide whether the disk is slow, and return whether `is_slow` changed.

        `others_us` holds the write latencies of the peers that could take over this node's shards.
        """
        limit_us = max(SLOW_US, SLOWER * min(others_us)) if others_us else math.inf
        # Hysteresis keeps a disk near the threshold from flapping.
        contradicts = 2 * self.write_us < limit_us if self.is_slow else self.write_us >= limit_us
        if not contradicts:
            self._since_ms = None
            return False
        if self._since_ms is None:
            self._since_ms = now_ms
        if now_ms - self._since_ms < (self._quick_for_ms if self.is_slow else SLOW_FOR_MS):
            return False
        self.is_slow, self._since_ms = not self.is_slow, None
        if not self.is_slow:
            self._recovered_ms = now_ms
        elif self._recovered_ms is not None and now_ms - self._recovered_ms < RELAPSE_MS:
            self._quick_for_ms = min(2 * self._quick_for_ms, RECOVERY_MS_MAX)
        else:
            self._quick_for_ms = RECOVERY_MS
        return True
