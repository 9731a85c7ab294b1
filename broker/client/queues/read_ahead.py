"""Decides how many messages a channel receives beyond its prefetch limit while it has a backlog.

The amount is what the application finishes in one round trip to the broker plus `WAIT_MS`, which is
therefore a buffered message's expected wait. Durations are medians and outlast a release of the
buffer, so a single long task or a stall does not change the amount.
"""

from collections import deque
from dataclasses import dataclass, field

WAIT_MS = 20
WAIT_MS_MAX = 50
"""Time after which buffered messages return to their queues, where other consumers can get them."""
RUN_MS_MAX = 40
"""Time by which a typical run may exceed a round trip. It may include one, to store its result."""
FAST_MS = 3
"""Time per message from which a consumer other than a pool relies on its prefetch limit alone."""
ROUND_TRIP_MS_MAX = 100
EXTRA_MAX = 64
BYTES_MAX = 4 << 20
SAMPLES = 15
BACKLOG_SIGNS = 8
"""Lead of arrivals with a backlog over those without one at which read-ahead starts."""


@dataclass(slots=True, eq=False)
class ReadAhead[DeliveryT]:
    """A channel's read-ahead buffer and the measurements that size it."""

    allowed: bool = False  #: enabled by the application, even for messages under a limit
    is_pool: bool = False  #: enabled by a worker in which each prefetch slot is a process
    extra: int = 0  #: number of messages that the shards may send beyond the limit
    kept: deque[DeliveryT] = field(default_factory=deque)
    backlog: int = 0  #: from 0 to `BACKLOG_SIGNS`
    paused_until_ms: int = 0
    progress_ms: int = 0  #: when a slot was last filled
    round_trips_ms: deque[int] = field(default_factory=lambda: deque([0] * SAMPLES, SAMPLES))
    _runs_ms: deque[int] = field(default_factory=lambda: deque([1000] * SAMPLES, SAMPLES))
    """Times for which messages occupied a slot. They count as long until they are measured."""
    _finished_ms: deque[int] = field(default_factory=lambda: deque(maxlen=EXTRA_MAX))
    _sizes: deque[int] = field(default_factory=lambda: deque(maxlen=EXTRA_MAX))

    def record_arrival(self, size: int, *, has_backlog: bool) -> None:
        self._sizes.append(size)
        # An arrival without a backlog may be from a second, quiet queue.
        self.backlog = max(0, min(BACKLOG_SIGNS, self.backlog + (1 if has_backlog else -1)))

    def record_run(self, started_ms: int, now_ms: int) -> None:
        self._runs_ms.append(now_ms - started_ms)
        self._finished_ms.append(now_ms)

    def wanted(self, limit: int, now_ms: int) -> int:
        """Return the number of extra messages that a channel with `limit` slots should receive."""
        if self.backlog < BACKLOG_SIGNS or now_ms < self.paused_until_ms:
            return 0
        run_ms, trip_ms = (
            _median(self._runs_ms),
            min(_median(self.round_trips_ms), ROUND_TRIP_MS_MAX),
        )
        if run_ms >= (RUN_MS_MAX + trip_ms if self.is_pool else FAST_MS * limit):
            return 0
        span_ms, finished = trip_ms + WAIT_MS, self._finished_ms
        while finished and now_ms - finished[0] >= span_ms:
            finished.popleft()
        # The estimate alone would count slots that long tasks occupy, and `finished` has bursts.
        estimate = max(1, limit * span_ms // run_ms) if run_ms else EXTRA_MAX
        return min(estimate, len(finished), BYTES_MAX // max(1, *self._sizes))


def _median(samples: deque[int]) -> int:
    return sorted(samples)[SAMPLES // 2]
