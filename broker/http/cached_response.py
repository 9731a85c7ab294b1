"""Caches responses that are expensive to compute, such as node status and metrics.

Only one response is computed at a time, and all waiting requests share it.
"""

import asyncio
import time
from collections.abc import Awaitable, Callable
from typing import Final

SNAPSHOT_CACHE_THRESHOLD_S: Final = 0.005
"""A cluster status snapshot is cached if it took more than this many CPU seconds to build."""
RESPONSE_CACHE_THRESHOLD_S: Final = 0.05
"""A response about this node is cached if it took more than this many CPU seconds to build."""
CACHE_TIME_MAX_S: Final = 1.0
"""Maximum time in seconds that a response stays cached."""
SHARE: Final = 0.05
"""Fraction of one CPU to spend on rebuilding a response. Costlier responses are cached longer."""


def cache_time_s(cost_s: float, from_s: float) -> float:
    """Return how long to cache a result, in seconds, given its CPU cost `cost_s`.

    Return 0 unless the cost exceeds the threshold `from_s`.
    """
    return min(CACHE_TIME_MAX_S, cost_s / SHARE) if cost_s > from_s else 0.0


PAUSE_FACTOR = 4
"""Pause before a response is computed again, as a multiple of the CPU time it last took."""


class CachedResponse[Seen]:
    """A response body that is recomputed on demand once the cached copy is stale."""

    def __init__(self, look: Callable[[], Awaitable[Seen]], make: Callable[[Seen], bytes]) -> None:
        """Set up the two stages that compute the response.

        Args:
            look: Takes a snapshot. It runs on the event loop, which owns the node's state.
            make: Renders the snapshot. It runs in a thread.
        """
        self._take_snapshot, self._make = look, make
        self._making = asyncio.Lock()
        self._next: asyncio.Task[bytes] | None = None  #: the next computation, not yet started
        #: The latest computation. It is stored because the event loop keeps only weak references to
        #: tasks.
        self._now: asyncio.Task[bytes] | None = None
        self._rests_until = 0.0
        self._snapshot_at = 0.0  #: time at which `_now` took its snapshot
        self._kept_s = 0.0  #: how long the result of `_now` stays cached

    async def get(self) -> bytes:
        """Return the response body. A cached copy is at most `CACHE_TIME_MAX_S` seconds old."""
        if self._now is not None and time.monotonic() < self._snapshot_at + self._kept_s:
            return await asyncio.shield(self._now)
        if self._next is None:
            self._next = asyncio.create_task(self._make_next())
        # Canceling one request must not cancel the computation that others are waiting for.
        return await asyncio.shield(self._next)

    async def _make_next(self) -> bytes:
        async with self._making:
            await asyncio.sleep(self._rests_until - time.monotonic())
            self._now, self._next = self._next, None
            start = time.thread_time()
            self._snapshot_at = time.monotonic()
            seen = await self._take_snapshot()
            looked_s = time.thread_time() - start
            page, made_s = await asyncio.to_thread(self._render_timed, seen)
            # The node also serves clients while it takes a snapshot in steps. The snapshot's own
            # share of that time is unknown, so assume that it costs no more than rendering it.
            looked_s = min(looked_s, made_s)
            self._rests_until = time.monotonic() + PAUSE_FACTOR * (looked_s + made_s)
            self._kept_s = cache_time_s(looked_s + made_s, RESPONSE_CACHE_THRESHOLD_S)
            return page

    def _render_timed(self, seen: Seen) -> tuple[bytes, float]:
        start = time.thread_time()
        page = self._make(seen)
        return page, time.thread_time() - start
