"""Read-ahead, which buffers extra messages so that a fast consumer never waits for the broker.

A consumer counts as fast once it settles `FAST_MESSAGES` messages within `FAST_MS`. The shard then
sends `READ_AHEAD_MESSAGES` extra messages, which the client buffers. The consumer counts as slow
again when it drops below that rate, or settles nothing for `BUFFERED_MS_MAX`.

The application still sees no more than its prefetch limit. When the consumer slows down, the client
releases the buffered messages to their queue positions so that other consumers can receive them.
"""

from __future__ import annotations

from collections import deque
from dataclasses import dataclass, field
from typing import Generic, TypeVar

ConsumerT = TypeVar("ConsumerT")
DeliveryT = TypeVar("DeliveryT")


READ_AHEAD_MESSAGES = 32
FAST_MESSAGES = 16
FAST_MS = 40
"""A consumer is fast if it processes `FAST_MESSAGES` within this time, not counting idle time."""
BUFFERED_MS_MAX = 20
"""Maximum time for which messages stay buffered behind an unexpectedly slow task."""


@dataclass(slots=True, eq=False)
class ReadAhead(Generic[ConsumerT, DeliveryT]):
    """A channel's read-ahead buffer and the speed measurement that controls it."""

    allowed: bool = False  #: enabled by the application
    ending: bool = False  #: stopping, but the shard may still send beyond the limit
    consumer: ConsumerT | None = None  #: the consumer for which messages are being buffered, if any
    kept: deque[DeliveryT] = field(default_factory=deque)
    _settled: int = 0
    _settled_ms: int = 0  #: time of the last settlement
    _since: int = 0  #: settlement count at the start of the current measurement
    _spent_ms: int = 0  #: busy time in the current measurement
    _begun_ms: int | None = None  #: start of the current busy period, or None if idle

    @property
    def extra_window(self) -> int:
        """Number of messages that the shard may send beyond the limit."""
        return 0 if self.consumer is None else READ_AHEAD_MESSAGES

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
        return self.consumer is not None and not (
            self.kept and now_ms - self._settled_ms >= BUFFERED_MS_MAX
        )
