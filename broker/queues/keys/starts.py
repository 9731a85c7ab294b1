"""The starts that count for one rate, of a key or of a whole queue.

    delivered             begins             ends, or the margin is over
        |------- open -------|---------------------|--------- the window ---------| free again

A task takes one of the rate's places when it is delivered. It may begin much later: its worker has
fetched it ahead, or the delivery went down with a leader. So the window of the place begins only
when the shard knows that the task has done what the rate counts. The next task in this place is
then a whole window later, however long either of them was on its way.
"""

from __future__ import annotations

from array import array
from bisect import bisect_left, bisect_right, insort
from dataclasses import dataclass, field
from typing import Final

from broker.structures.due_times import NEVER
from broker.wire.key_limits import Rate

OPEN: Final = -1
UNCOUNTED: Final = 0
"""A running task has one of these, or the time at which the window of its place begins."""


def _no_times() -> array[int]:
    return array("Q")


@dataclass(slots=True)
class Starts:
    """The places of a rate that are taken."""

    open: int = 0  #: delivered, and not known to have begun
    times: array[int] = field(default_factory=_no_times)
    """When the windows of the others begin, ascending. Some of the first may be over."""

    def free_at(self, rate: Rate) -> int:
        """Return from when one more task may be delivered; `NEVER` if time alone does not tell."""
        left = rate.starts - self.open
        if left <= 0:
            return NEVER
        return 0 if len(self.times) < left else self.times[-left] + rate.window_ms

    def available(self, rate: Rate, at_ms: int) -> int:
        """Return how many tasks may be delivered at a time. Negative if the rate was lowered."""
        counting = len(self.times) - bisect_right(self.times, at_ms - rate.window_ms)
        return rate.starts - self.open - counting

    def over_at(self, rate: Rate | None) -> int:
        """Return when the last window ends."""
        return self.times[-1] + _window_ms(rate) if self.times else 0

    def close(self, at_ms: int, now_ms: int, rate: Rate | None) -> None:
        """Let the window of an open place begin at this time."""
        self.open -= 1
        times = self.times
        # Only if half of them are over, because all others have to be moved.
        if times and times[len(times) // 2] + _window_ms(rate) <= now_ms:
            self.trim(now_ms, rate)
        insort(times, at_ms)

    def end(self, counted: int, now_ms: int, rate: Rate | None) -> None:
        """Note that a task has ended. counted: what it has here, see `OPEN`."""
        if counted == OPEN:
            self.close(now_ms, now_ms, rate)
        elif counted > now_ms:
            del self.times[bisect_left(self.times, counted)]
            insort(self.times, now_ms)

    def trim(self, now_ms: int, rate: Rate | None) -> None:
        """Forget the windows that are over."""
        del self.times[: bisect_right(self.times, now_ms - _window_ms(rate))]


def _window_ms(rate: Rate | None) -> int:
    return 0 if rate is None else rate.window_ms
