"""Foundation of every simulation: virtual time, randomness and the trace.

A seed determines the run exactly. Each component has its own random stream, so removing a fault
changes the rest of the run as little as possible.
"""

import heapq
from collections import deque
from collections.abc import Callable
from random import Random

TRACE_LINES = 5000


class World:
    """Event queue in virtual milliseconds."""

    def __init__(self, seed: int, tell: Callable[[str], None] | None = None) -> None:
        """Create a world. If given, `tell` receives every trace line, including details."""
        self.seed = seed
        self.now = 0.0  #: virtual milliseconds
        self.events = 0
        self.trace: deque[str] = deque(maxlen=TRACE_LINES)
        self.tracing = tell is not None
        self._tell = tell
        self._queue: list[tuple[float, int, Callable[[], None]]] = []
        self._count = 0

    def random_stream(self, name: str) -> Random:
        """Return a new random stream determined by the seed and `name`."""
        return Random(f"{self.seed}/{name}")

    def after(self, delay_ms: float, act: Callable[[], None]) -> None:
        """Schedule an action to run after `delay_ms`."""
        self._count += 1
        heapq.heappush(self._queue, (self.now + delay_ms, self._count, act))

    def at(self, time_ms: float, act: Callable[[], None]) -> None:
        """Schedule an action for `time_ms`, or for now if that time has passed."""
        self._count += 1
        heapq.heappush(self._queue, (max(time_ms, self.now), self._count, act))

    def run_until(self, time_ms: float) -> None:
        """Run all events up to `time_ms` and advance the time to it."""
        queue, pop = self._queue, heapq.heappop
        while queue and queue[0][0] <= time_ms:
            self.now, _, act = pop(queue)
            self.events += 1
            act()
        self.now = time_ms

    def note(self, text: str) -> None:
        """Add a line to the trace."""
        line = f"{self.now:11.2f} {text}"
        self.trace.append(line)
        if self._tell is not None:
            self._tell(line)

    def detail(self, text: str) -> None:
        """Emit a verbose trace line without storing it. Check `tracing` before formatting one."""
        if self._tell is not None:
            self._tell(f"{self.now:11.2f}   {text}")
