"""Simulated network of one-way links that behave like TCP and ZeroMQ, with these faults.

    blocked    frames are dropped, including those in transit
    clogged    frames are delayed until the stall ends, then arrive in a burst
    lossy      whole frames between nodes may be lost; a client's link breaks instead
    reset      frames in transit are lost, or arrive after those of the new connection

Each fault ends at a set virtual time. If two overlap on one link, the later end applies.
"""

from collections.abc import Callable, Iterable

from tests.simulation.world import World

BASE_LATENCY_MS = (0.1, 1.0)
FOREVER = float("inf")
LATE_MS = 300.0
"""Maximum extra delay of a frame that was sent on a connection before it was reset."""

Link = tuple[str, str]


class Network:
    """Simulated network that preserves frame order on each link, except across a reset."""

    def __init__(self, world: World) -> None:
        self.lost = 0
        self.carried = 0
        self._world = world
        self._chance = world.random_stream("network")
        self._arrival: dict[tuple[Link, bool], float] = {}
        self._blocked: dict[Link, float] = {}  #: link -> end time
        self._clogged: dict[Link, float] = {}
        self._resets: dict[Link, int] = {}
        self._loss, self._loss_until = 0.0, 0.0
        self._latency_ms, self._latency_until = BASE_LATENCY_MS, 0.0

    # --- transmission ---------------------------------------------------------------------

    def send(
        self,
        source: str,
        target: str,
        deliver: Callable[[], None],
        cut: Callable[[], None] | None = None,
        *,
        parts: bool = False,
    ) -> None:
        """Call `deliver` after a random latency, unless a fault drops the frame.

        Between nodes, whole frames are lost, as when a disconnected socket drops them. A client's
        link is a single TCP connection, so instead of losing a frame it breaks and calls `cut`.
        `parts` selects the second connection between two nodes, which is ordered independently.
        """
        world, link, now = self._world, (source, target), self._world.now
        if self._blocked.get(link, 0.0) > now or (
            now < self._loss_until and self._chance.random() < self._loss
        ):
            self.lost += 1
            if cut is not None:
                cut()
            return
        low, high = self._latency_ms if now < self._latency_until else BASE_LATENCY_MS
        arrival = max(
            now + low + (high - low) * self._chance.random(),
            self._arrival.get((link, parts), 0.0) + 1e-6,
            self._clogged.get(link, 0.0),
        )
        self._arrival[link, parts] = arrival
        connection = self._resets.get(link, 0)

        def arrive() -> None:
            if self._blocked.get(link, 0.0) > world.now:
                self.lost += 1
            elif self._resets.get(link, 0) != connection:
                self._came_late(deliver)
            else:
                self.carried += 1
                deliver()

        world.at(arrival, arrive)

    def _came_late(self, deliver: Callable[[], None]) -> None:
        """Drop or delay a frame whose connection has been reset."""
        if self._chance.random() < 0.5:
            self.lost += 1
        else:
            self.carried += 1
            self._world.after(self._chance.uniform(0, LATE_MS), deliver)

    # --- faults ---------------------------------------------------------------------------

    def block(self, links: Iterable[Link], for_ms: float) -> None:
        """Drop all frames on the given one-way links for `for_ms`."""
        until = self._world.now + for_ms
        for link in links:
            self._blocked[link] = max(until, self._blocked.get(link, 0.0))

    def clog(self, link: Link, for_ms: float) -> None:
        """Delay all frames sent on a link until `for_ms` has passed."""
        until = self._world.now + for_ms
        self._clogged[link] = max(until, self._clogged.get(link, 0.0))

    def reset(self, one: str, other: str) -> None:
        """Reset the connections between two nodes in both directions."""
        for link in ((one, other), (other, one)):
            self._resets[link] = self._resets.get(link, 0) + 1
            for parts in (False, True):
                self._arrival.pop((link, parts), None)

    def lose(self, share: float, for_ms: float) -> None:
        """Drop each frame with probability `share` for `for_ms`."""
        self._loss, self._loss_until = share, self._world.now + for_ms

    def slow(self, low_ms: float, high_ms: float, for_ms: float) -> None:
        """Use a latency between `low_ms` and `high_ms` for `for_ms`."""
        self._latency_ms, self._latency_until = (low_ms, high_ms), self._world.now + for_ms

    def heal(self) -> None:
        """End all network faults."""
        self._blocked.clear()
        self._clogged.clear()
        self._loss_until = self._latency_until = 0.0


def between(*sides: Iterable[str]) -> list[Link]:
    """Return all links, in both directions, between different groups of endpoints."""
    return [
        (a, b)
        for i, side in enumerate(sides)
        for j, other in enumerate(sides)
        if i != j
        for a in side
        for b in other
    ]
