"""The active scheduler's view of the stored entries, ordered by due time."""

import time
from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from heapq import heapify, heappop, heappush
from typing import Final

from celery.utils.log import get_logger

from broker.client.schedule_store import BUCKETS, ScheduleStore, Stored
from broker.client.schedules import Entry, EntryRecord, Summary
from broker.errors import ConfigError, PreconditionFailed
from kombu_transport.beat.spellings import canonical_cron
from kombu_transport.beat.timing import entry_text, next_due_us

logger = get_logger(__name__)

SUMMARY_STEP_US: Final = 10_000_000
"""The summary's due time is rounded up to a multiple of this, so that it is rarely rewritten."""


@dataclass(slots=True, eq=False)
class Slot:
    """A stored entry and its progress."""

    name: str
    entry: Entry
    record: EntryRecord
    next_us: int = 0  #: the next due time of the schedule; 0 if there is none
    wake_us: int = 0  #: the time of the slot's valid item in the heap; 0 if there is none

    @property
    def requested_us(self) -> int:
        """The oldest manual run that has not been sent, or 0."""
        return next((each for each in self.entry.runs if each > self.record.requested_us), 0)


def _cooperatively[T](buckets: Mapping[int, T]) -> Iterator[tuple[int, T]]:
    """Iterate over buckets, letting the greenlets of a gevent or eventlet worker run in between."""
    for number, item in enumerate(buckets.items()):
        if number:
            time.sleep(0)
        yield item


class Agenda:
    """Tracks edits and due times. The cost of each is independent of the number of entries."""

    def __init__(self, store: ScheduleStore) -> None:
        self.store = store
        self.slots: dict[str, Slot] = {}
        self._names: list[tuple[str, ...]] = [()] * BUCKETS
        self._heap: list[tuple[int, str]] = []  #: (wake_us, name); outdated items are skipped
        self._unsaved: dict[str, EntryRecord] = {}
        self._summary = Summary()

    def refresh(self) -> None:
        """Apply the edits that were made since the last call."""
        changed = self.store.changed_buckets()
        if not changed:
            return
        buckets = {at: self._parse(at, data) for at, data in _cooperatively(changed)}
        removed = [
            name for at, own in buckets.items() for name in self._names[at] if name not in own
        ]
        added = [name for own in buckets.values() for name in own if name not in self.slots]
        records = self.store.records(added)
        self.store.delete_records(removed)  # a run may have been recorded after the deletion
        for name in removed:
            self.slots.pop(name, None)
            self._unsaved.pop(name, None)
        for at, own in _cooperatively(buckets):
            for name, stored in own.items():
                self._update(name, stored, records.get(name, EntryRecord(0)))
            self._names[at] = tuple(own)
            self.store.acknowledge(at, changed[at])
        if len(self._heap) > 2 * len(self.slots) + 1000:
            self._heap = [(s.wake_us, s.name) for s in self.slots.values() if s.wake_us]
            heapify(self._heap)

    def _parse(self, bucket: int, data: bytes | None) -> dict[str, Stored]:
        try:
            return self.store.parse(bucket, data)
        except PreconditionFailed as error:
            logger.error("beat: skipping some stored entries: %s", error)
            # Keep the records, so that restoring the bucket does not repeat the last runs.
            return dict.fromkeys(self._names[bucket], Entry())

    def _update(self, name: str, stored: Stored, record: EntryRecord) -> None:
        slot = self.slots.get(name)
        if isinstance(stored, str):
            if slot is None or slot.entry.task:
                logger.error("beat: skipping entry %r: %s", name, stored)
            stored = Entry()
        if slot is None:
            slot = self.slots[name] = Slot(name, stored, record)
        elif slot.entry == stored:
            slot.entry = stored  # equality does not distinguish the arguments 1 and true
            return
        slot.entry = stored
        self._reschedule(slot)
        if stored.cron and slot.next_us:
            try:
                canonical_cron(stored.cron)
            except ConfigError as error:  # stored by an earlier version
                text = "beat: entry %r runs %s, which may be unintended; set it again (%s)"
                logger.warning(text, name, entry_text(stored), error)

    def _reschedule(self, slot: Slot) -> None:
        try:
            slot.next_us = next_due_us(slot.name, slot.entry, slot.record)
        except (ConfigError, OverflowError, ValueError) as error:
            logger.error("beat: skipping entry %r: %s", slot.name, error)
            slot.next_us = 0
        self.wake_at(slot, 1 if slot.requested_us else slot.next_us)

    def wake_at(self, slot: Slot, at_us: int) -> None:
        """Set when `take_due` next returns a slot. 0 means never."""
        if at_us and at_us != slot.wake_us:
            heappush(self._heap, (at_us, slot.name))
        slot.wake_us = at_us

    def next_wake_us(self) -> int:
        """Return when the next slot is due, or 0 if none is."""
        while self._heap:
            at_us, name = self._heap[0]
            if (slot := self.slots.get(name)) is not None and slot.wake_us == at_us:
                return at_us
            heappop(self._heap)
        return 0

    def take_due(self, now_us: int, limit: int) -> list[Slot]:
        """Return up to `limit` due slots. Call `record` or `wake_at` for each of them."""
        due: list[Slot] = []
        while len(due) < limit and 0 < self.next_wake_us() <= now_us:
            slot = self.slots[heappop(self._heap)[1]]
            slot.wake_us = 0
            due.append(slot)
        return due

    def record(self, slot: Slot, record: EntryRecord) -> None:
        """Advance a slot after a run. `flush` stores the record."""
        slot.record = self._unsaved[slot.name] = record
        self._reschedule(slot)

    def flush(self) -> None:
        """Store the new records, and the summary from which nodes detect overdue entries."""
        if self._unsaved:
            self.store.save_records(self._unsaved)
            self._unsaved = {}
        wake_us = self.next_wake_us()
        due_us = self.slots[self._heap[0][1]].next_us if wake_us else 0
        summary = Summary(-(-due_us // SUMMARY_STEP_US) * SUMMARY_STEP_US)
        if summary != self._summary:
            self.store.save_summary(summary)
            self._summary = summary
