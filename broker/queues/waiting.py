"""The messages that wait in a queue.

by_priority   the ids of ready messages, a set for each priority
counts        ready message -> how often it was delivered, if it ever was
attributes    due times, expiry times and more: see message_attributes.py; most queues have none

For most messages the queue stores nothing but the id.
"""

from __future__ import annotations

from array import array
from collections.abc import Collection, Iterator
from dataclasses import dataclass, field
from typing import NamedTuple

from broker.queues.consumers import COUNT_MAX
from broker.queues.message_attributes import Attributes, Parked
from broker.queues.ready_ids import ReadyIds
from broker.wire.queues import Reason
from broker.wire.settings import PRIORITY_MAX

FETCHER_ID = -1
"""The consumer id for the messages that a session fetched (clients choose ids >= 0)."""

WORKER_ID = -2
"""The consumer id for the messages whose work a session has begun."""

PRIORITY_MASK = 0xF

SINCE_SHIFT = 24


def _no_priorities() -> list[ReadyIds | None]:
    return [None] * (PRIORITY_MAX + 1)


class Withdrawn(NamedTuple):
    """A waiting message that was taken out of its queue."""

    priority: int
    deliveries: int = 0
    due_ms: int | None = None  #: if it was scheduled: its due time
    expires_ms: int | None = None
    parked: Reason | None = None  #: if it was parked: the reason


@dataclass(slots=True, eq=False, kw_only=True)
class WaitingMessages:
    """The waiting messages of a queue. `Queue` adds consumers and deliveries."""

    by_priority: list[ReadyIds | None] = field(
        default_factory=_no_priorities
    )  #: made when first used
    filled: int = 0  #: bit p is set when messages of priority p are ready
    counts: dict[int, int] = field(default_factory=dict)  #: message -> deliveries, above 0
    attributes: Attributes | None = None  #: made when first used

    @property
    def ready(self) -> int:
        """The number of messages that are ready."""
        if not self.filled:
            return 0
        return sum(len(ready_ids) for ready_ids in self.by_priority if ready_ids is not None)

    @property
    def scheduled(self) -> int:
        """The number of messages that are scheduled for later."""
        return 0 if self.attributes is None else self.attributes.scheduled_count

    @property
    def parked(self) -> int:
        """The number of dead messages that are kept here because they could go nowhere else."""
        return 0 if self.attributes is None else len(self.attributes.parked)

    @property
    def ready_bytes(self) -> int:
        """The total size of the ready messages whose size is known.

        The size is known if the message came while the queue had a limit in bytes.
        """
        return 0 if self.attributes is None else self.attributes.ready_bytes

    def ready_ids(self, priority: int) -> ReadyIds:
        ready_ids = self.by_priority[priority]
        if ready_ids is None:
            ready_ids = self.by_priority[priority] = ReadyIds()
        return ready_ids

    def made_attributes(self) -> Attributes:
        if self.attributes is None:
            self.attributes = Attributes()
        return self.attributes

    def add_ready(self, id: int, priority: int, deliveries: int, expires: int | None) -> None:
        """Add a ready message at its place among those of its priority."""
        self.ready_ids(priority).put(id)
        self.filled |= 1 << priority
        if deliveries:
            self.counts[id] = min(deliveries, COUNT_MAX - 1)
        if expires is not None:
            self.made_attributes().expiries.add(id, expires)
        if self.attributes is not None:
            self.attributes.ready_bytes += self.attributes.size_of(id)

    def park(self, id: int, priority: int, deliveries: int, reason: Reason) -> None:
        """Keep a dead message that can go nowhere else."""
        self.made_attributes().parked[id] = Parked(priority, deliveries, reason)

    def has_turn(self) -> bool:
        """Whether a ready message only waits for a consumer with room."""
        return self.filled != 0

    def take(self) -> tuple[int, int] | None:
        """Take out the next of the ready messages: (id, priority). `counts` and `attributes` keep
        it. None: they all have to wait, which only keys make them do."""
        priority = self.filled.bit_length() - 1
        ready_ids = self.ready_ids(priority)
        id = ready_ids.take()
        if ready_ids.returned is None and ready_ids.head == len(ready_ids.ids):
            self.filled ^= 1 << priority
        return id, priority

    def unlist(self, attributes: Attributes, id: int) -> int | None:
        """Forget the expiry time of a message that is not ready any more, and return it."""
        attributes.ready_bytes -= attributes.size_of(id)
        if not len(attributes.expiries):
            return None
        expires = attributes.expiries.due_of(id)
        if expires is not None:
            attributes.expiries.remove(id)
        return expires

    def withdraw(self, id: int) -> Withdrawn | None:
        """Take out a ready, scheduled or parked message; None if the message is none of these."""
        attributes = self.attributes
        for priority, ready_ids in enumerate(self.by_priority):
            if ready_ids is not None and ready_ids.discard(id):
                if not ready_ids:
                    self.filled ^= 1 << priority
                expires = None
                if attributes is not None:
                    expires = self.unlist(attributes, id)
                    attributes.forget_size(id)
                return Withdrawn(priority, self.counts.pop(id, 0), None, expires)
        if attributes is None:
            return None
        if found := attributes.unschedule(id):
            expires = attributes.expiries.due_of(id)
            attributes.expiries.remove(id)
            attributes.forget_size(id)
            return Withdrawn(found[0], 0, found[1], expires)
        if parked := attributes.parked.pop(id, None):
            return Withdrawn(parked.priority, parked.deliveries, parked=parked.reason)
        return None

    def clear(self, out: Collection[int]) -> int:
        """Remove the ready and scheduled messages; return how many. out: the messages checked
        out."""
        count = self.ready + self.scheduled
        self.by_priority, self.filled = _no_priorities(), 0
        self.counts.clear()
        if self.attributes is not None:
            self.attributes = self.attributes.of_checked_out(out)
        return count

    # --- all that waits -------------------------------------------------------------------

    def waits(self, id: int) -> bool:
        """Whether this message is here: ready, scheduled or parked."""
        if any(id in ready_ids for ready_ids in self.by_priority if ready_ids is not None):
            return True
        return self.attributes is not None and self.attributes.holds(id)

    def waiting(self) -> Iterator[int]:
        """Yield the ids of all waiting messages, in no particular order."""
        for ready_ids in self.by_priority:
            if ready_ids is not None:
                yield from ready_ids
        if self.attributes is not None:
            yield from self.attributes.messages()

    def waiting_between(self, low: int, high: int, found: list[array[int]]) -> None:
        """Add the ids of [low, high] that wait to `found`, in ascending parts."""
        parts = (
            ready_ids.between(low, high) for ready_ids in self.by_priority if ready_ids is not None
        )
        found.extend(part for part in parts if part)
        if self.attributes is not None:
            self.attributes.between(low, high, found)

    def count_waiting_between(self, low: int, high: int) -> int:
        """Return how many messages of [low, high] wait."""
        ready = sum(
            ready_ids.count_between(low, high)
            for ready_ids in self.by_priority
            if ready_ids is not None
        )
        return (
            ready if self.attributes is None else ready + self.attributes.count_between(low, high)
        )

    def check_waiting(self) -> None:
        """Assert the invariants that hold between two commands. Goes through all messages."""
        ready: dict[int, int] = {}
        for priority, ready_ids in enumerate(self.by_priority):
            assert bool(ready_ids) == bool(self.filled >> priority & 1)
            if ready_ids is not None:
                assert ready_ids.head == 0 or ready_ids.head < len(ready_ids.ids)
                assert ready_ids.returned is None or len(ready_ids.returned)
                ready.update(dict.fromkeys(ready_ids, priority))
        assert len(ready) == self.ready
        assert all(id in ready and count > 0 for id, count in self.counts.items())
        if self.attributes is not None:
            self.attributes.check()
            others = set(self.attributes.messages())
            assert not others & set(ready)
            sizes = sum(self.attributes.size_of(id) for id in ready)
            assert sizes == self.attributes.ready_bytes
            for id in self.attributes.expiries:
                assert id in ready or self.attributes.due_of(id) is not None
