"""Read-ahead, which buffers extra messages so that a fast consumer never waits for the broker.

A consumer counts as fast once it settles `FAST_MESSAGES` messages within `FAST_MS`. The shard then
sends `READ_AHEAD_MESSAGES` extra messages, which the client buffers. The consumer counts as slow
again when it drops below that rate, or settles nothing for `BUFFERED_MS_MAX`.

A worker that prefetches one task per process uses the more cautious rules of `ShortTasks` instead.

The application still sees no more than its prefetch limit. When the consumer slows down, the client
releases the buffered messages to their queue positions so that other consumers can receive them.
"""

from __future__ import annotations

from collections import deque
from dataclasses import dataclass, field
from typing import Generic, TypeVar

DeliveryT = TypeVar("DeliveryT")


READ_AHEAD_MESSAGES = 32
FAST_MESSAGES = 16
FAST_MS = 40
"""A consumer is fast if it processes `FAST_MESSAGES` within this time, not counting idle time."""
BUFFERED_MS_MAX = 20
"""Maximum time for which messages stay buffered behind an unexpectedly slow task."""

SHORT_RUN_MS = 40
SHORT_RUNS = 8
"""Number of consecutive runs under `SHORT_RUN_MS`, from a backlog, that start read-ahead."""
SHORT_WAIT_MS_MAX = 50
"""Maximum time for which `ShortTasks` lets a task stay buffered."""
SHORT_EXTRA_MAX = 64
SHORT_PAUSE_MS = 50
"""Time without read-ahead in which a bounced message that may not be buffered can return."""


@dataclass(slots=True, eq=False)
class ShortTasks:
    """Decides how far to read ahead of a pool that is draining a backlog of short tasks.

    The amount is the number of runs that finish within half of `SHORT_WAIT_MS_MAX`, so processes
    that are busy with long tasks add nothing. It is at most two for each process: the next task,
    and the previous one, whose result and acknowledgement are being replicated.
    """

    backlog_ms: int = 0  #: time of the last sign of a backlog
    paused_until_ms: int = 0
    _streak: int = 0
    _finished_ms: deque[int] = field(default_factory=lambda: deque(maxlen=SHORT_EXTRA_MAX))

    def record_run(self, started_ms: int, now_ms: int, *, had_backlog: bool) -> None:
        """Count a finished run for or against reading ahead."""
        if now_ms - started_ms >= SHORT_RUN_MS:
            self.restart()
            return
        # A run without a backlog does not reset the count, as it may be from a second, quiet queue.
        self._streak = max(0, min(SHORT_RUNS, self._streak + (1 if had_backlog else -1)))
        finished = self._finished_ms
        finished.append(now_ms)
        while now_ms - finished[0] >= SHORT_WAIT_MS_MAX // 2:
            finished.popleft()

    def restart(self) -> None:
        """Require `SHORT_RUNS` new runs before read-ahead starts or grows."""
        self._streak = 0

    def wanted(self, limit: int) -> int:
        """Return the number of extra messages that the latest runs justify."""
        return min(len(self._finished_ms), 2 * limit) if self._streak == SHORT_RUNS else 0

    def deadline_ms(self, buffered_ms: int | None) -> int:
        """Return when read-ahead must stop, given the arrival of the oldest buffered task."""
        since_ms = self.backlog_ms if buffered_ms is None else buffered_ms
        return min(since_ms, self._finished_ms[-1]) + SHORT_WAIT_MS_MAX


@dataclass(slots=True, eq=False)
class ReadAhead(Generic[DeliveryT]):
    """A channel's read-ahead buffer and the speed measurement that controls it."""

    allowed: bool = False  #: enabled by the application
    short: ShortTasks | None = None  #: if set, it replaces `allowed` and the speed measurement
    extra: int = 0  #: number of messages that the shards may send beyond the limit
    kept: deque[DeliveryT] = field(default_factory=deque)
    _settled: int = 0
    _settled_ms: int = 0  #: time of the last settlement
    _since: int = 0  #: settlement count at the start of the current measurement
    _spent_ms: int = 0  #: busy time in the current measurement
    _begun_ms: int | None = None  #: start of the current busy period, or None if idle

    def begin(self, now_ms: int) -> None:
        """Start timing the consumer's work, unless it is already being timed."""
        if self._begun_ms is None:
            self._begun_ms = self._settled_ms = now_ms

    def restart_measurement(self, number: int) -> None:
        """Restart the measurement of the consumer's speed.

        The new measurement begins when the total count of settled messages reaches `number`. This
        is called when a message arrives that cannot be buffered.
        """
        self._since, self._spent_ms = number, 0

    def is_fast(self, settled: int, now_ms: int, *, has_more: bool) -> bool:
        """Update the speed measurement and return whether to read ahead.

        Args:
            settled: Total number of messages that the application has settled.
            now_ms: The current time.
            has_more: Whether the application still has unsettled messages.
        """
        if self._begun_ms is not None:
            self._spent_ms += now_ms - self._begun_ms
            self._begun_ms = now_ms if has_more else None
        if settled != self._settled:
            self._settled, self._settled_ms = settled, now_ms
            if settled - self._since >= FAST_MESSAGES:
                spent_ms, self._since, self._spent_ms = self._spent_ms, settled, 0
                return spent_ms <= FAST_MS
        return self.extra > 0 and not (self.kept and now_ms - self._settled_ms >= BUFFERED_MS_MAX)
