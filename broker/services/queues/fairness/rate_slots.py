"""Enforces a sliding-window rate limit for one fairness key or for a whole queue.

A rate of N starts per window has N slots. Each task uses one slot as follows:

1. The task occupies the slot when it is delivered. The slot is now *open*.
2. The slot's window begins when the task finishes, or when the rate margin has elapsed since the
   task started, whichever comes first.
3. The slot is free again when its window ends.

The window cannot begin on delivery, because a task may start much later if the worker prefetched it
or the delivery was lost in a failover. It begins only once the task is known to have performed its
rate-limited action. The next task in the same slot then starts at least a full window later,
regardless of how long either delivery took.
"""

from array import array
from bisect import bisect_left, bisect_right, insort
from dataclasses import dataclass, field
from typing import Final

from broker.core.structures.due_times import NEVER
from broker.wire.key_limits import Rate

OPEN: Final = -1
UNCOUNTED: Final = 0
"""Special values for the state of a running task's rate limit slot.

`OPEN` means that the task is not known to have started, and `UNCOUNTED` that it occupies no slot.
Any other value is the start time of the slot's window.
"""


def _empty_times() -> array[int]:
    return array("Q")


@dataclass(slots=True)
class RateSlots:
    """The occupied slots of a rate limit."""

    open: int = 0  #: slots of tasks that were delivered but are not known to have started
    times: array[int] = field(default_factory=_empty_times)
    """Window start times of the other slots, ascending. The earliest windows may have ended."""

    def free_at(self, rate: Rate) -> int:
        """Return when the rate limit allows another delivery.

        The result is `NEVER` if every slot belongs to a task that has not started yet.
        """
        left = rate.starts - self.open
        if left <= 0:
            return NEVER
        return 0 if len(self.times) < left else self.times[-left] + rate.window_ms

    def available(self, rate: Rate, at_ms: int) -> int:
        """Return how many deliveries the rate limit allows at `at_ms`.

        The result can be negative if the rate was lowered.
        """
        counting = len(self.times) - bisect_right(self.times, at_ms - rate.window_ms)
        return rate.starts - self.open - counting

    def last_window_end(self, rate: Rate | None) -> int:
        """Return when the most recently started rate limit window ends, or 0 if there is none."""
        return self.times[-1] + _window_ms(rate) if self.times else 0

    def start_window(self, at_ms: int, now_ms: int, rate: Rate | None) -> None:
        """Start the rate limit window of a delivered task at `at_ms`."""
        self.open -= 1
        times = self.times
        # Trim only once half of the windows have ended, because trimming moves all the rest.
        if times and times[len(times) // 2] + _window_ms(rate) <= now_ms:
            self.trim(now_ms, rate)
        insort(times, at_ms)

    def end(self, counted: int, now_ms: int, rate: Rate | None) -> None:
        """Record that a task has finished. `counted` is the state of its slot; see `OPEN`."""
        if counted == OPEN:
            self.start_window(now_ms, now_ms, rate)
        elif counted > now_ms:
            del self.times[bisect_left(self.times, counted)]
            insort(self.times, now_ms)

    def trim(self, now_ms: int, rate: Rate | None) -> None:
        """Discard the windows that have ended."""
        del self.times[: bisect_right(self.times, now_ms - _window_ms(rate))]


def _window_ms(rate: Rate | None) -> int:
    return 0 if rate is None else rate.window_ms
