"""Notices that this node's disk is much slower than another node's, so that others should lead.

    quick --its writes take far longer than another node's, for 1.5 s--> slow: it hands its shards
      ^                                                                  and its clients over
      +--they have been quick for 30 s; twice as long after each relapse--+

A node compares itself only with nodes that could lead in its place. So if all disks are slow,
nothing moves, and no shard goes to a node that says that it is slow.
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


class DiskSpeed:
    """How long this node's last writes took, and what follows from that."""

    def __init__(self) -> None:
        self.is_slow = False
        self._writes_us: deque[int] = deque(maxlen=WRITES)
        self.wrote = self._writes_us.append
        """Note how many microseconds a durable write has taken."""
        self._since_ms: int | None = None  #: since when the writes contradict `is_slow`
        self._quick_for_ms = QUICK_FOR_MS
        self._recovered_ms: int | None = None

    @property
    def write_us(self) -> int:
        """How long a write takes; 0 before that is known."""
        return max(1, median_low(self._writes_us)) if len(self._writes_us) == WRITES else 0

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
