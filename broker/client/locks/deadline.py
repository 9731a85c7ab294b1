"""`LockDeadline`, the deadline of a caller that is waiting for a lock."""

import time

from broker.client.locks.calls import LockCall, Stage
from broker.client.locks.errors import lock_timeout_error
from broker.client.session.lease_clock import lease_clock
from broker.errors import LockTimeout


class LockDeadline:
    """The deadline for a lock request, on both the monotonic clock and the lease clock."""

    __slots__ = ("_ends", "ends_ms", "non_blocking", "seconds")

    def __init__(self, seconds: float | None, answer_s: float) -> None:
        """Start the countdown.

        Args:
            seconds: The caller's `wait`. None means no limit, and 0 a non-blocking attempt.
            answer_s: Seconds to wait for the cluster's response to a non-blocking attempt.
        """
        self.non_blocking = seconds == 0
        self.seconds = answer_s if self.non_blocking else seconds
        self._ends = None if self.seconds is None else time.monotonic() + self.seconds
        self.ends_ms = None if self.seconds is None else lease_clock() + int(self.seconds * 1000)

    def left(self) -> float | None:
        """Return the remaining seconds, or None if there is no limit."""
        return None if self._ends is None else max(0.0, self._ends - time.monotonic())

    def timeout_error(self, request: LockCall) -> LockTimeout:
        """Return the error for a request that was not granted in time."""
        unanswered = request.stage is not Stage.WAITING
        return lock_timeout_error(request, self.seconds or 0.0, unanswered=unanswered)
