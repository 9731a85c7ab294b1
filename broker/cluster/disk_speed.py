"""Judges this node's disk by how long its writes take.

    quick --its writes take far longer than another node's, for 1.5 s--> slow: it hands its shards
      ^                                                                  and its clients over
      +--they have been quick for 30 s; twice as long after each relapse--+

A node compares itself only with nodes that could lead in its place. So if all disks are slow,
nothing moves, and no shard goes to a node that says that it is slow.

The loop of a node waits for a quick disk itself. Otherwise a thread waits, and the node goes on:
then the write under way counts too, and a node whose write does not end is *stalled*.
"""

from __future__ import annotations

import math
from collections import deque
from statistics import median_low
from typing import Final

WRITES: Final = 5
"""The median of so many writes counts: one large write, or one stall, is no slow disk."""
SLOW_US: Final = 50_000
SLOWER: Final = 5
"""A disk is slow if a write takes so long, and so many times as long as at another node."""
SLOW_FOR_MS: Final = 1500
QUICK_FOR_MS: Final = 30_000
QUICK_FOR_MS_MAX: Final = 32 * 60_000
RELAPSE_MS: Final = 60 * 60_000
"""A disk that is slow again within this time after its recovery has relapsed."""

HICCUP_US: Final = 200_000
WARY_MS: Final = 60_000
"""After one write that took so long, a thread waits for the writes of this time."""
STALLED_MS_MIN: Final = 3000
STALLED_MS_MAX: Final = 30_000
"""A write has stalled after `SLOWER` times as long as a majority needs, within these limits."""


class DiskSpeed:
    """How long this node's last writes took, and what follows from that."""

    def __init__(self, thread_us: int) -> None:
        """thread_us: see `Config.write_thread_us`."""
        self.is_slow = False
        self.is_stalled = False
        self.wants_thread = not thread_us  #: a thread should wait for the next write
        self.is_writing = False  #: a thread waits for a write
        self.writing_ms = 0  #: for how long, by the ticks: a pause of the node is no slow disk
        self._thread_us = thread_us
        self._writes_us: deque[int] = deque(maxlen=WRITES)
        self._wary_ms = 0  #: what is left of `WARY_MS`
        self._ticked = False  #: a tick has come during the present write
        self._since_ms: int | None = None  #: since when the writes contradict `is_slow`
        self._quick_for_ms = QUICK_FOR_MS
        self._recovered_ms: int | None = None

    @property
    def write_us(self) -> int:
        """How long a write takes; 0 before that is known."""
        usual = max(1, median_low(self._writes_us)) if len(self._writes_us) == WRITES else 0
        return max(usual, 1000 * self.writing_ms)

    def wrote(self, taken_us: int) -> None:
        """Note how many microseconds a durable write has taken."""
        self._writes_us.append(taken_us)
        if taken_us >= HICCUP_US:
            self._wary_ms = WARY_MS
        if self.wants_thread or self._wary_ms or taken_us >= self._thread_us:
            self.wants_thread = bool(self._wary_ms) or self.write_us >= self._thread_us

    def end_wait(self) -> None:
        """Note that the write for which a thread has waited is on the disk."""
        self.is_writing = self.is_stalled = self._ticked = False
        self.writing_ms = 0

    def tick(self, passed_ms: int) -> None:
        """Count time."""
        self._wary_ms = max(0, self._wary_ms - passed_ms)
        if self._ticked:
            self.writing_ms += passed_ms
        self._ticked = self.is_writing

    @property
    def may_stall(self) -> bool:
        """Whether the write under way is old enough to stall, and has not stalled yet."""
        return not self.is_stalled and self.writing_ms >= STALLED_MS_MIN

    def judge_stall(self, majority_us: float) -> bool:
        """Compare a write that `may_stall` with what a majority needs. Return `is_stalled`."""
        self.is_stalled = self.writing_ms >= min(SLOWER * majority_us / 1000, STALLED_MS_MAX)
        return self.is_stalled

    def judge(self, now_ms: int, others_us: list[int]) -> bool:
        """Compare with the nodes that could lead. Return whether `is_slow` has changed."""
        limit_us = max(SLOW_US, SLOWER * min(others_us)) if others_us else math.inf
        # A disk at the limit must not go to and fro.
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
            self._quick_for_ms = min(2 * self._quick_for_ms, QUICK_FOR_MS_MAX)
        else:
            self._quick_for_ms = QUICK_FOR_MS
        return True
