"""Stores a queue's waiting messages: those that are ready, scheduled or parked.

by_priority   the ids of ready messages, one set per priority
counts        delivery counts of ready messages that have been delivered before
attributes    due times, expiry times and more (see `message_attributes.py`); usually None

For most messages, the queue stores only the id.
"""

from array import array
from collections.abc import Collection, Iterator
from dataclasses import dataclass, field
from typing import NamedTuple

from broker.services.queues.consumers import COUNT_MAX
from broker.services.queues.message_attributes import MessageAttributes, ParkedMessage
from broker.services.queues.ready_ids import ReadyIds
from broker.wire.queues import Reason
from broker.wire.settings import PRIORITY_MAX

FETCHER_ID = -1
"""Consumer id under which fetched messages, and tasks whose start mark was undone, are tracked.

It cannot collide with the ids that clients choose, which are at least 0.
"""

WORKER_ID = -2
"""Consumer id under which messages are tracked once their tasks have started."""

PRIORITY_MASK = 0xF

SINCE_SHIFT = 24


def _empty_priorities() -> list[ReadyIds | None]:
    return [None] * (PRIORITY_MAX + 1)


class WithdrawnMessage(NamedTuple):
    """The state of a waiting message that was removed from its queue."""

    priority: int
    deliveries: int = 0
    due_ms: int | None = None  #: due time, if it was scheduled
    expires_ms: int | None = None
    parked: Reason | None = None  #: dead-letter reason, if it was parked


@dataclass(slots=True, eq=False, kw_only=True)
class WaitingMessages:
    """The waiting messages of a queue. Subclasses add consumers and deliveries."""

    by_priority: list[ReadyIds | None] = field(
        default_factory=_empty_priorities
    )  #: each set is created on first use
    filled: int = 0  #: bit p is set when messages of priority p are ready
    counts: dict[int, int] = field(default_factory=dict)  #: message id -> nonzero delivery count
    attributes: MessageAttributes | None = None  #: created on first use

    @property
    def ready(self) -> int:
        """The number of messages that are ready."""
        if not self.filled:
            return 0
        return sum([len(ready_ids) for ready_ids in self.by_priority if ready_ids is not None])

    @property
    def scheduled(self) -> int:
        """The number of messages that are scheduled for later."""
        return 0 if self.attributes is None else self.attributes.scheduled_count

    @property
    def parked(self) -> int:
        """The number of dead letters that are kept here because they have no destination."""
        return 0 if self.attributes is None else len(self.attributes.parked)

    @property
    def ready_bytes(self) -> int:
        """The total size of the ready messages whose size is known.

        A size is known only if the message arrived while the queue had a byte limit.
        """
        return 0 if self.attributes is None else self.attributes.ready_bytes

    def ready_ids(self, priority: int) -> ReadyIds:
        ready_ids = self.by_priority[priority]
        if ready_ids is None:
            ready_ids = self.by_priority[priority] = ReadyIds()
        return ready_ids

    def ensure_attributes(self) -> MessageAttributes:
        if self.attributes is None:
            self.attributes = MessageAttributes()
        return self.attributes

    def add_ready(self, id: int, priority: int, deliveries: int, expires: int | None) -> None:
        """Add a ready message, in id order within its priority."""
        self.ready_ids(priority).put(id)
        self.filled |= 1 << priority
        if deliveries:
            self.counts[id] = min(deliveries, COUNT_MAX - 1)
        if expires is not None:
            self.ensure_attributes().expiries.add(id, expires)
        if self.attributes is not None:
            self.attributes.ready_bytes += self.attributes.size_of(id)

    def park(self, id: int, priority: int, deliveries: int, reason: Reason) -> None:
        """Park a dead letter that has no destination."""
        self.ensure_attributes().parked[id] = ParkedMessage(priority, deliveries, reason)

    def has_deliverable(self) -> bool:
        """Return whether a ready message can be delivered as soon as a consumer has capacity."""
        return self.filled != 0

    def take(self) -> tuple[int, int] | None:
        """Dequeue the next ready message and return (id, priority).

        Its entries in `counts` and `attributes` are kept. Only a `KeyedQueue` returns None, when
        all of its ready messages are blocked.
        """
        priority = self.filled.bit_length() - 1
        ready_ids = self.ready_ids(priority)
        id = ready_ids.take()
        if ready_ids.returned is None and ready_ids.head == len(ready_ids.ids):
            self.filled ^= 1 << priority
        return id, priority

    def untrack_ready(self, attributes: MessageAttributes, id: int) -> int | None:
        """Stop tracking the size and expiry of a message that is no longer ready.

        Return the message's expiry time, or None if it has none.
        """
        attributes.ready_bytes -= attributes.size_of(id)
        if not len(attributes.expiries):
            return None
        expires = attributes.expiries.due_of(id)
        if expires is not None:
            attributes.expiries.remove(id)
        return expires

    def withdraw(self, id: int) -> WithdrawnMessage | None:
        """Remove a ready, scheduled or parked message. Return None if it is not waiting."""
        attributes = self.attributes
        for priority, ready_ids in enumerate(self.by_priority):
            if ready_ids is not None and ready_ids.discard(id):
                if not ready_ids:
                    self.filled ^= 1 << priority
                expires = None
                if attributes is not None:
                    expires = self.untrack_ready(attributes, id)
                    attributes.forget_size(id)
                return WithdrawnMessage(priority, self.counts.pop(id, 0), None, expires)
        if attributes is None:
            return None
        if found := attributes.unschedule(id):
            expires = attributes.expiries.due_of(id)
            attributes.expiries.remove(id)
            attributes.forget_size(id)
            return WithdrawnMessage(found[0], 0, found[1], expires)
        if parked := attributes.parked.pop(id, None):
            return WithdrawnMessage(parked.priority, parked.deliveries, parked=parked.reason)
        return None

    def clear(self, out: Collection[int]) -> int:
        """Remove all ready and scheduled messages, and return the number removed.

        `out` contains the ids of the in-flight messages, whose attributes are kept.
        """
        count = self.ready + self.scheduled
        self.by_priority, self.filled = _empty_priorities(), 0
        self.counts.clear()
        if self.attributes is not None:
            self.attributes = self.attributes.after_purge(out)
        return count

    # --- all waiting messages -------------------------------------------------------------

    def is_ready(self, id: int) -> bool:
        return any(id in ready_ids for ready_ids in self.by_priority if ready_ids is not None)

    def has_ready_below(self, id: int) -> bool:
        """Return whether a message that is older than `id` is ready."""
        return any(ready_ids.first < id for ready_ids in self.by_priority if ready_ids)

    def is_waiting(self, id: int) -> bool:
        """Return whether a message is ready, scheduled or parked."""
        return self.is_ready(id) or (self.attributes is not None and self.attributes.holds(id))

    def waiting(self) -> Iterator[int]:
        """Yield the ids of all waiting messages, in no particular order."""
        for ready_ids in self.by_priority:
            if ready_ids is not None:
                yield from ready_ids
        if self.attributes is not None:
            yield from self.attributes.messages()

    def waiting_between(self, low: int, high: int, found: list[array[int]]) -> None:
        """Append the waiting ids in [low, high] to `found`, as sorted arrays."""
        parts = (
            ready_ids.between(low, high) for ready_ids in self.by_priority if ready_ids is not None
        )
        found.extend(part for part in parts if part)
        if self.attributes is not None:
            self.attributes.between(low, high, found)

    def count_waiting_between(self, low: int, high: int) -> int:
        """Return the number of waiting messages with ids in [low, high]."""
        ready = sum(
            ready_ids.count_between(low, high)
            for ready_ids in self.by_priority
            if ready_ids is not None
        )
        return (
            ready if self.attributes is None else ready + self.attributes.count_between(low, high)
        )

    def check_waiting(self) -> None:
        """Assert the invariants that hold between two commands. This scans all messages."""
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
