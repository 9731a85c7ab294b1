"""A queue with fair scheduling across fairness keys, and with concurrency and rate limits.

A plain `Queue` is converted to a `KeyedQueue` when it gets a message with a fairness key, a limit
or a hold. It is converted back once it is empty and has no keys or limits, so other queues pay no
overhead.

A `KeyedQueue` stores its messages like any queue. It also reports ready and running messages to its
`FairScheduler`, which selects the next message.

Invariant between commands: either no consumer has free capacity, or every key with ready messages
is blocked.
"""

from collections.abc import Callable, Collection, Iterable
from dataclasses import fields
from typing import Final

from broker.core.structures.due_times import NEVER
from broker.services.queues.consumers import Subscription
from broker.services.queues.fairness.scheduler import EXEMPT_KEY_NUMBER, FairnessKey, FairScheduler
from broker.services.queues.queue import Queue
from broker.services.queues.waiting import SINCE_SHIFT, WithdrawnMessage
from broker.wire.key_limits import NO_LIMITS
from broker.wire.keys import KeySettings
from broker.wire.queues import Ending, Outcome, Reason
from broker.wire.settings import QueueSettings

_FIELDS: Final = tuple(each.name for each in fields(Queue))
_RELEASE: Final = int(Outcome.RELEASE)
_BYTES_PER_KEY: Final = 450
_BYTES_PER_MESSAGE: Final = 33


class KeyedQueue(Queue):
    """A queue with fairness keys or limits."""

    __slots__ = ("_changed", "_left", "scheduler")

    def __init__(
        self, queue: Queue, changed: dict[int, None], scheduler: FairScheduler | None = None
    ) -> None:
        """Take over the state of a queue.

        Args:
            queue: The queue to replace, which must not be used afterward.
            changed: The ids of the queues on which the shard must call `end_entry`.
            scheduler: The scheduler state, when restoring from a checkpoint.
        """
        for name in _FIELDS:
            setattr(self, name, getattr(queue, name))
        self.plain = False
        self._changed = changed
        #: messages that may have left the queue in the current entry
        self._left: list[int] = queue._left if isinstance(queue, KeyedQueue) else []
        self.scheduler = scheduler or FairScheduler(self.settings.limits or NO_LIMITS)
        if scheduler is None:
            self._assign_default_key()
            changed[self.id] = None

    def _assign_default_key(self) -> None:
        """Assign the queue's existing messages to the default key ""."""
        scheduler, now = self.scheduler, self.context.rate_ms
        if self.filled:
            ready = [(p, ids.packed()) for p, ids in enumerate(self.by_priority) if ids]
            scheduler.import_ready(ready, now)
        for id in () if self.attributes is None else sorted(self.attributes.voided):
            for priority, ready_ids in enumerate(self.by_priority):
                if ready_ids is not None and id in ready_ids:
                    scheduler.remove(id, priority, now)
                    scheduler.add(scheduler.endings, id, priority, now)
        for id in sorted(self.checked_out):
            scheduler.reindex(scheduler.track_in_flight(self._key(id), id).key, now)

    def end_entry(self) -> Queue:
        """Clean up after a log entry, and return the queue object to use from now on.

        Messages that have left the queue are detached from their fairness keys. The result is a
        plain `Queue` if keys and limits are no longer needed.
        """
        scheduler, now = self.scheduler, self.context.rate_ms
        for id in self._left:
            if not self._is_retained(id):
                scheduler.release_message(id, now)
        self._left.clear()
        if (unnamed := scheduler.by_name.get("")) is not None and not unnamed.filled:
            scheduler.reindex(
                unnamed, now
            )  # it may have been created for an already expired message
        self.schedule_timers()
        if scheduler.by_name or self.filled or self.checked_out or self.settings.limits is not None:
            return self
        return Queue(**{name: getattr(self, name) for name in _FIELDS})

    def index_bytes(self) -> int:
        scheduler = self.scheduler
        return _BYTES_PER_KEY * len(scheduler.by_name) + _BYTES_PER_MESSAGE * len(scheduler.key_of)

    def record_possible_departure(self, id: int) -> None:
        """Record that a message may have left the queue, so that `end_entry` checks it."""
        self._left.append(id)
        self._changed[self.id] = None

    @property
    def _marked(self) -> Collection[int]:
        """The messages that are set aside for finalization.

        They keep their keys, because a message that exceeded the delivery limit is parked afterward
        and may be retried.
        """
        pending = self.pending_finalizations
        return () if pending is None else pending.marked

    def _is_retained(self, id: int) -> bool:
        """Return whether a message is in the queue or may return to it."""
        is_here = self.holds(id) or id in self._marked
        return is_here or self.transfers.number_of(self.id, id) is not None

    def _retained_ids(self) -> tuple[int, ...]:
        """Return the ids of all messages that may still have a fairness key."""
        return (*self.messages(), *self._marked, *self.transfers.ids(self.id))

    def _key(self, id: int) -> FairnessKey:
        """Return the fairness key under which a message is scheduled."""
        self._changed[self.id] = None
        return self.scheduler.endings if self.ending_of(id) else self.scheduler.key_for(id)

    # --- ready messages -------------------------------------------------------------------

    def _can_deliver_directly(self, id: int) -> bool:
        if not self.rotation.first or self.has_deliverable():
            return False
        key = self._key(id)
        if key.filled or not self.scheduler.may_run(key, self.context.rate_ms):
            return False
        self.scheduler.start_waiting(key)
        return True

    def has_deliverable(self) -> bool:
        return self.scheduler.next_key(self.context.rate_ms) is not None

    def add_ready(self, id: int, priority: int, deliveries: int, expires: int | None) -> None:
        super().add_ready(id, priority, deliveries, expires)
        self.scheduler.add(self._key(id), id, priority, self.context.rate_ms)

    def take(self) -> tuple[int, int] | None:
        key = self.scheduler.next_key(self.context.rate_ms)
        if key is None:
            return None
        id, priority = self.scheduler.take(key)
        ready_ids = self.ready_ids(priority)
        ready_ids.discard(id)
        if not ready_ids:
            self.filled ^= 1 << priority
        return id, priority

    def _dead_letter_if_expired(self, id: int, priority: int) -> bool:
        is_dead = super()._dead_letter_if_expired(id, priority)
        if is_dead:
            self.scheduler.reindex(self.scheduler.key_for(id), self.context.rate_ms)
        return is_dead

    def withdraw(self, id: int) -> WithdrawnMessage | None:
        gone = super().withdraw(id)
        if gone is not None:
            self.record_possible_departure(id)
            if gone.due_ms is None and gone.parked is None:
                self.scheduler.remove(id, gone.priority, self.context.rate_ms)
        return gone

    def _schedule_finalization(self, id: int, ending: Ending, by: str = "") -> None:
        super()._schedule_finalization(id, ending, by)
        self.record_possible_departure(id)

    def _dead_letter(self, id: int, priority: int, deliveries: int, reason: Reason) -> None:
        super()._dead_letter(id, priority, deliveries, reason)
        self.record_possible_departure(id)

    def _first_to_drop(self) -> int:
        """Return the id of the message to drop when the queue is over its length limit.

        It is taken from the fairness key with the most ready messages, because that key contributed
        most to filling the queue.
        """
        key = next(self.scheduler.largest(1), None)
        if key is None or not key.filled:
            return super()._first_to_drop()
        return self.scheduler.oldest(key, (key.filled & -key.filled).bit_length() - 1)

    def purge_messages(self, ids: Iterable[int], by: str) -> None:
        """Remove messages, which must be ready or scheduled, in the way that `purge` does."""
        for id in ids:
            gone = self.withdraw(id)
            assert gone is not None and gone.parked is None
            if self.attributes is not None:
                self.attributes.voided.pop(id, None)
            self._schedule_finalization(id, Ending.PURGED, by)

    def clear(self, out: Collection[int]) -> int:
        count = super().clear(out)
        self.scheduler.keep_only(self._retained_ids(), self.context.rate_ms)
        self._changed[self.id] = None
        return count

    # --- deliveries -----------------------------------------------------------------------

    def deliver(self) -> None:
        self._changed[self.id] = None
        super().deliver()

    def _check_out(self, id: int, priority: int, count: int) -> None:
        super()._check_out(id, priority, count)
        self.scheduler.record_delivery(self._key(id), id, self.context.rate_ms)

    def fetch(self, former_consumer: Subscription) -> tuple[int, int] | None:
        found = super().fetch(former_consumer)
        if found is not None:
            self.scheduler.record_delivery(self._key(found[0]), found[0], self.context.rate_ms)
        return found

    def mark_started(self, worker: Subscription, ids: Iterable[int]) -> None:
        held = self._in_flight_to(worker.session, ids)
        super().mark_started(worker, held)
        for id in held:
            self.start(id)

    def start(self, id: int) -> None:
        """Record that a message's task has started. Call `deliver` afterward."""
        if id in self.scheduler.running:
            self.scheduler.start(id, self.context.rate_ms)

    def hold(self, id: int, hold_ms: int) -> None:
        """Put a message's fairness key on hold, unless it already has a longer hold."""
        now, running = self.context.rate_ms, self.scheduler.running.get(id)
        if running is not None and running.key.number != EXEMPT_KEY_NUMBER:
            self.scheduler.start(id, now)
            self.scheduler.hold(running.key, max(running.key.held_ms, now + hold_ms), now)

    def settle(self, session: int, outcome: int, ids: Iterable[int]) -> None:
        held = self._in_flight_to(session, ids)
        super().settle(session, outcome, held)
        for id in held:
            self._stop(
                id, self.scheduler.revert_delivery if outcome == _RELEASE else self.scheduler.end
            )

    def reclaim_messages(self, holder: Subscription) -> None:
        held = sorted(holder.held.items())
        super().reclaim_messages(holder)
        for id, packed in held:
            is_unseen = packed >> SINCE_SHIFT == self.context.index  # the delivery is withdrawn
            self._stop(id, self.scheduler.revert_delivery if is_unseen else self.scheduler.end)

    def _stop(self, id: int, how: Callable[[int, int], None]) -> None:
        if (
            id in self.scheduler.running
        ):  # deliveries from `finalize/delivery.py` bypass the scheduler
            how(id, self.context.rate_ms)
        self.record_possible_departure(id)

    def _in_flight_to(self, session: int, ids: Iterable[int]) -> list[int]:
        """Return the distinct ids in `ids` that are in flight to a session."""
        holders = self.checked_out
        return [id for id in dict.fromkeys(ids) if id in holders and holders[id].session == session]

    # --- settings and time ----------------------------------------------------------------

    def change(self, name: str, settings: KeySettings | None, hold_ms: int | None) -> None:
        """Change a fairness key's settings or hold. Call `deliver` afterward.

        An argument that is None leaves the current value unchanged.
        """
        scheduler, now = self.scheduler, self.context.rate_ms
        if settings is not None:
            scheduler.set_key_settings(scheduler.get_or_create_key(name), settings, now)
        if hold_ms is not None:
            scheduler.hold(scheduler.get_or_create_key(name), now + hold_ms, now)

    def configure(self, settings: QueueSettings, index: int) -> None:
        self.scheduler.configure(settings.limits or NO_LIMITS, self.context.rate_ms)
        super().configure(settings, index)
        self.plain = False

    def next_rate_due(self) -> int | None:
        scheduler, other = self.scheduler, super().next_rate_due()
        due = scheduler.next_due()
        if len(scheduler.round) and self.rotation.first:
            due = min(due, scheduler.free_at())
        return other if due == NEVER or (other is not None and other < due) else due

    def _is_behind(self) -> bool:
        due = self.next_timer()
        return super()._is_behind() or (due is not None and 0 < due <= self.context.now_ms)

    def process_due(self, limit: int) -> int:
        self._changed[self.id] = None
        done = self.scheduler.process_timers(self.context.rate_ms, limit)
        return done + super().process_due(limit - done)

    def check(self) -> None:
        super().check()
        scheduler = self.scheduler
        scheduler.check(self.context.rate_ms)
        assert not self._left and not self.plain
        assert scheduler.limits == (self.settings.limits or NO_LIMITS)
        assert scheduler.running.keys() <= self.checked_out.keys()
        assert all(id in scheduler.running or self.ending_of(id) for id in self.checked_out)
        here = set(self._retained_ids())
        assert all(id in here for id, _ in scheduler.key_of)
        assert len(scheduler.lanes) == self.ready
        for lane, id in scheduler.lanes:
            number, priority = divmod(lane, 16)
            assert id in self.ready_ids(priority)
            assert (number == EXEMPT_KEY_NUMBER) == (
                bool(self.ending_of(id)) or scheduler.key_of.second_of(id) == EXEMPT_KEY_NUMBER
            )
