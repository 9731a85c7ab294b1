"""Unreliable links within a Raft group, which may reorder, duplicate or drop messages.

    lost, duplicated     decided at random for each message
    late                 each message has its own delay, so one may overtake another
    blocked              dropped when sent or when it would arrive
    clogged              delayed until the stall ends

If two faults of one kind overlap, the later end applies.
"""

from collections.abc import Callable, Iterable

from raftlog.messages import Message, SnapshotRequest
from tests.simulation.world import World

BASE_LATENCY_MS = (0.2, 2.0)
FOREVER = float("inf")

Link = tuple[int, int]


class Links:
    """Carries messages to `deliver`. `snapshot_ms` is the maximum extra delay of a snapshot."""

    def __init__(
        self, world: World, deliver: Callable[[Message], None], snapshot_ms: float = 50.0
    ) -> None:
        self.lost = self.doubled = self.carried = 0
        self._world, self._deliver = world, deliver
        self._chance = world.random_stream("links")
        self._snapshot_ms = snapshot_ms
        self._blocked: dict[Link, float] = {}  #: link -> end time
        self._clogged: dict[Link, float] = {}
        self._loss, self._loss_until = 0.0, 0.0
        self._doubling, self._doubling_until = 0.0, 0.0
        self._late_ms, self._late_until = BASE_LATENCY_MS, 0.0

    def send(self, message: Message) -> None:
        """Send a message, subject to the active faults."""
        now, link = self._world.now, (message.sender, message.target)
        if link in self._blocked and self._blocked[link] > now:
            self.lost += 1
            return
        if now < self._loss_until and self._chance.random() < self._loss:
            self.lost += 1
            return
        self._carry(message, link, now)
        if now < self._doubling_until and self._chance.random() < self._doubling:
            self.doubled += 1
            self._carry(message, link, now)

    def _carry(self, message: Message, link: Link, now: float) -> None:
        low, high = self._late_ms if now < self._late_until else BASE_LATENCY_MS
        delay = low + (high - low) * self._chance.random()
        if type(message) is SnapshotRequest:
            delay += self._snapshot_ms * self._chance.random()
        arrival = now + delay
        if link in self._clogged:
            arrival = max(arrival, self._clogged[link])

        def arrive() -> None:
            if link in self._blocked and self._blocked[link] > arrival:
                self.lost += 1
            else:
                self.carried += 1
                self._deliver(message)

        self._world.at(arrival, arrive)

    # --- faults ---------------------------------------------------------------------------

    def block(self, links: Iterable[Link], for_ms: float = FOREVER) -> None:
        """Drop all messages on the given one-way links for `for_ms`."""
        until = self._world.now + for_ms
        for link in links:
            self._blocked[link] = max(until, self._blocked.get(link, 0.0))

    def clog(self, link: Link, for_ms: float) -> None:
        """Delay all messages sent on a link until `for_ms` has passed."""
        until = self._world.now + for_ms
        self._clogged[link] = max(until, self._clogged.get(link, 0.0))

    def lose(self, share: float, for_ms: float) -> None:
        """Drop each message with probability `share` for `for_ms`."""
        self._loss, self._loss_until = share, self._world.now + for_ms

    def double(self, share: float, for_ms: float) -> None:
        """Duplicate each message with probability `share` for `for_ms`."""
        self._doubling, self._doubling_until = share, self._world.now + for_ms

    def delay(self, low_ms: float, high_ms: float, for_ms: float) -> None:
        """Use a latency between `low_ms` and `high_ms` for `for_ms`."""
        self._late_ms, self._late_until = (low_ms, high_ms), self._world.now + for_ms

    def heal(self) -> None:
        """End all network faults."""
        self._blocked.clear()
        self._clogged.clear()
        self._loss_until = self._doubling_until = self._late_until = 0.0
