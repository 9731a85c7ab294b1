"""Simulated monotonic clock, used for measuring durations.

At pace 1, it shows simulation time. A clock within its drift bound runs slightly fast or slow; a
faulty one drifts much more or jumps forward.
"""

from bisect import bisect_right

from tests.simulation.world import World


class SteadyClock:
    """Monotonic clock of a node or a client."""

    def __init__(self, world: World) -> None:
        self.pace = 1.0
        self._world = world
        self._since, self._shown = 0.0, 0.0
        self._starts = [0.0]  #: clock reading at each change
        self._changes = [(0.0, 1.0)]  #: (simulation time, new pace) of each change

    @property
    def now(self) -> float:
        """Current reading in milliseconds."""
        return self._shown + (self._world.now - self._since) * self.pace

    def set_pace(self, pace: float) -> None:
        """Set the clock's speed relative to simulation time."""
        self._change(self.now, pace)

    def leap(self, by_ms: float) -> None:
        """Move the clock forward by `by_ms` instantly."""
        self._change(self.now + by_ms, self.pace)

    def world_at(self, shown: float) -> float:
        """Convert a reading to simulation time, extrapolating at the current pace."""
        place = max(0, bisect_right(self._starts, shown) - 1)
        since, pace = self._changes[place]
        return since + (shown - self._starts[place]) / pace

    def _change(self, shown: float, pace: float) -> None:
        self._shown, self._since, self.pace = shown, self._world.now, pace
        self._starts.append(shown)
        self._changes.append((self._since, pace))
