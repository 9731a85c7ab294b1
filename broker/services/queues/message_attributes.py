"""Optional per-message attributes in a queue, such as expiry times, sizes and revocations.

Most messages have none of these attributes. `MessageAttributes` has the following fields:

    scheduled   due times; see `delays.py`
    expiries    id -> expiry time, for ready and scheduled messages
    out         id -> expiry time, for in-flight messages; it applies again after a requeue
    sizes       id -> bytes, for ready, scheduled and in-flight messages; tracked only while the
                queue has a byte limit
    parked      dead letters that have no destination
    revoked     in-flight messages that are dropped if they are requeued
    voided      id -> `Ending`, for messages in any state that are delivered only for finalization;
                in a queue with Celery workers, these wait in `finalize/` instead
    seen        deduplication ids; see `deduplication.py`
"""

from array import array
from collections.abc import Collection, Iterator
from dataclasses import dataclass, field
from typing import NamedTuple

import msgspec

from broker.core.shard.incremental_encoding import defer_list, defer_pairs, defer_times
from broker.core.structures.due_times import NEVER, DueTimes, restore_due_times
from broker.core.structures.indexed_by_id import IndexedById
from broker.core.structures.sorted_ids import SortedPairs
from broker.services.queues.deduplication import (
    DeduplicationIndex,
    FirstCallsState,
    first_calls_state,
    restore_first_calls,
)
from broker.services.queues.delays import ScheduledMessages
from broker.wire.queues import Ending, Reason

_REVOKED = int(Ending.REVOKED)


class ParkedMessage(NamedTuple):
    """The state of a dead letter that is kept in its queue because it has no destination."""

    priority: int
    deliveries: int
    reason: Reason


@dataclass(slots=True)
class MessageAttributes(ScheduledMessages):
    """The attributes of one queue's messages."""

    expiries: DueTimes = field(default_factory=DueTimes)
    out: dict[int, int] = field(default_factory=dict)
    sizes: SortedPairs = field(default_factory=SortedPairs)
    ready_bytes: int = 0  #: total size of the ready messages whose size is known
    parked: IndexedById[ParkedMessage] = field(default_factory=IndexedById)
    revoked: dict[int, None] = field(default_factory=dict)
    voided: dict[int, int] = field(default_factory=dict)
    seen: DeduplicationIndex = field(default_factory=DeduplicationIndex)

    def next_due(self) -> int | None:
        """Return when the next message becomes due or expires, or None."""
        earliest = NEVER
        for times in (*self.scheduled, self.expiries):
            if times is not None and (due := times.next_due()) is not None:
                earliest = min(earliest, due)
        return None if earliest == NEVER else earliest

    # --- sizes ----------------------------------------------------------------------------

    def size_of(self, id: int) -> int:
        """Return the size of a message, or 0 if it is not tracked."""
        return self.sizes.second_of(id) or 0 if len(self.sizes) else 0

    def forget_size(self, id: int) -> None:
        if len(self.sizes) and (size := self.sizes.second_of(id)) is not None:
            self.sizes.discard(id, size)

    def forget_sizes(self) -> None:
        """Discard all sizes, because the queue no longer has a byte limit."""
        self.sizes.clear()
        self.ready_bytes = 0

    def forget(self, id: int) -> None:
        """Discard the attributes of an in-flight message that has left the queue."""
        if self.out:
            self.out.pop(id, None)
        if self.revoked:
            self.revoked.pop(id, None)
        if self.voided:
            self.voided.pop(id, None)
        self.forget_size(id)

    def transfer(self, id: int, successor: int) -> None:
        """Pass the expiry and size of a dequeued message to the message that replaces it."""
        if (expires := self.out.pop(id, None)) is not None:
            self.out[successor] = expires
        if (size := self.sizes.pop(id)) is not None:
            self.sizes.add(successor, size)

    def after_purge(self, ids: Collection[int]) -> MessageAttributes:
        """Return the attributes that remain after a purge, given the in-flight message `ids`."""
        left = MessageAttributes(
            out=self.out, parked=self.parked, revoked=self.revoked, seen=self.seen
        )
        left.voided = {id: ending for id, ending in self.voided.items() if id in ids}
        if len(self.sizes):
            for id in ids:
                if (size := self.sizes.second_of(id)) is not None:
                    left.sizes.add(id, size)
        return left

    # --- scheduled and parked messages ----------------------------------------------------

    def holds(self, id: int) -> bool:
        """Return whether a message is scheduled or parked."""
        return id in self.parked or self.due_of(id) is not None

    def messages(self) -> Iterator[int]:
        """Yield the ids of scheduled and parked messages, in no particular order."""
        yield from self.parked
        for times in self.scheduled:
            if times is not None:
                yield from times

    def between(self, low: int, high: int, found: list[array[int]]) -> None:
        """Append the scheduled and parked ids in [low, high] to `found`, as sorted arrays."""
        parts = [each.between(low, high) for each in self.scheduled if each is not None]
        if self.parked:
            parts.append(self.parked.ids.between(low, high))
        found.extend(part for part in parts if part)

    def count_between(self, low: int, high: int) -> int:
        """Return the number of scheduled and parked messages with ids in [low, high]."""
        scheduled = (each.count_between(low, high) for each in self.scheduled if each is not None)
        return sum(scheduled) + self.parked.ids.count_between(low, high)

    def check(self) -> None:
        """Assert the invariants that hold between two commands."""
        ids = list(self.messages())
        assert len(ids) == len(set(ids))
        for times in (*self.scheduled, self.expiries, self.seen.times):
            if times is not None:
                times.check()
        self.sizes.check()


class AttributesState(msgspec.Struct, frozen=True, array_like=True):
    """The checkpoint state of `MessageAttributes`."""

    scheduled: list[tuple[int, bytes]]  #: (priority, due times)
    expiries: bytes
    out: list[int]  #: id, expiry, id, expiry, ...; sorted by id
    sizes: tuple[bytes, bytes]
    ready_bytes: int
    parked: list[tuple[int, int, int, Reason]]  #: (id, priority, deliveries, reason), sorted
    revoked: list[int]
    seen: bytes
    voided: list[int] = []
    endings: list[int] = []  #: one for each id in `voided`; empty: all are revoked
    firsts: FirstCallsState | None = None


def attributes_state(attributes: MessageAttributes | None) -> AttributesState | None:
    """Return the checkpoint state of the attributes, or None if they are empty.

    Empty attributes and absent attributes have the same state.
    """
    if attributes is None:
        return None
    voided = sorted(attributes.voided)
    endings = [attributes.voided[id] for id in voided]
    state = AttributesState(
        scheduled=[
            (priority, defer_times(times))
            for priority, times in enumerate(attributes.scheduled)
            if times is not None and len(times)
        ],
        expiries=defer_times(attributes.expiries),
        out=[number for item in sorted(attributes.out.items()) for number in item],
        sizes=defer_pairs(attributes.sizes),
        ready_bytes=attributes.ready_bytes,
        parked=defer_list(_capture_parked(attributes.parked), len(attributes.parked)),
        revoked=sorted(attributes.revoked),
        seen=defer_times(attributes.seen.times),
        voided=voided,
        endings=endings if any(each != _REVOKED for each in endings) else [],
        firsts=first_calls_state(attributes.seen.firsts),
    )
    return None if state == _EMPTY_STATE else state


def _capture_parked(parked: IndexedById[ParkedMessage]) -> Iterator[tuple[int, int, int, Reason]]:
    copy = parked.copy()
    return ((id, *copy[id]) for ids in parked.ids.capture() for id in ids)


_EMPTY_STATE = AttributesState([], b"", [], (b"", b""), 0, [], [], b"")


def restore_attributes(state: AttributesState | None) -> MessageAttributes | None:
    """Restore attributes from their checkpoint state."""
    if state is None:
        return None
    attributes = MessageAttributes(
        expiries=restore_due_times(state.expiries),
        out=dict(zip(state.out[::2], state.out[1::2], strict=True)),
        sizes=SortedPairs(*state.sizes),
        ready_bytes=state.ready_bytes,
        parked=IndexedById(
            (id, ParkedMessage(priority, deliveries, reason))
            for id, priority, deliveries, reason in state.parked
        ),
        revoked=dict.fromkeys(state.revoked),
        voided=dict(
            zip(state.voided, state.endings or len(state.voided) * [_REVOKED], strict=True)
        ),
        seen=DeduplicationIndex(restore_due_times(state.seen), restore_first_calls(state.firsts)),
    )
    for priority, packed in state.scheduled:
        attributes.scheduled[priority] = restore_due_times(packed)
    return attributes
