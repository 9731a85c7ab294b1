"""A single queue: its waiting messages, its in-flight messages and its consumers.

A message normally passes through these states:

1. *Scheduled*, if it has a due time in the future. It becomes ready at that time, or earlier if an
   operator wakes it.
2. *Ready*, until it is delivered or fetched.
3. *In flight* (`checked_out`), until it is acknowledged. It becomes ready again if it is requeued
   or released, or if its session closes.
4. *Started*, if the worker marks the task as one that must not be rerun. If the session closes
   before the task finishes, the task is lost and is delivered again only for finalization.

A message that expires, is rejected, exceeds a limit or is moved becomes *departing* (see
`transfers`) if it has a destination exchange. A dead letter that the exchange cannot route is
*parked*: it stays in this queue, undelivered, until it is woken. Without a destination exchange, a
message is parked if it exceeded the delivery limit, and is discarded otherwise.

Tasks that leave the queue without running, or that only need a final state, are handled in
`finalize/`. Tasks that are paused, or that a worker cannot run, are handled in `set_aside/`.

Invariant between commands: either no message is ready or no consumer has free capacity. The
exception is when more messages have expired than one step may remove, in which case delivery is
suspended until they are all removed.
"""

from collections.abc import Collection, Iterable
from dataclasses import dataclass

from broker.services.queues.consumers import COUNT_SHIFT, Subscription, delivery_count_of
from broker.services.queues.finalize.delivery import deliver_marked, deliver_removed, settle_removed
from broker.services.queues.finalize.pending import (
    IN_FLIGHT_MAX,
    OVERTAKING_MAX,
    OVERTAKING_MS,
    MarkedMessage,
    PendingFinalizations,
    cause_at,
)
from broker.services.queues.queue_base import LATEST_MS, QueueBase
from broker.services.queues.ready_ids import ReadyIds
from broker.services.queues.set_aside import release
from broker.services.queues.set_aside.waits import LAST_DELIVERY, SetAsideTasks, Wait
from broker.services.queues.waiting import (
    PRIORITY_MASK,
    SINCE_SHIFT,
    WORKER_ID,
    WaitingMessages,
    WithdrawnMessage,
)
from broker.wire.commands import Outcome
from broker.wire.effects import Deliver, QueueExpired, TransferStarted
from broker.wire.queues import REMOVED, UNROUTABLE_TASKS, Ending, Reason, Transfer
from broker.wire.set_aside import RESTORE_RULE
from broker.wire.settings import PRIORITY_MAX, Overflow, QueueSettings

_ACK, _DROP, _RELEASE = int(Outcome.ACK), int(Outcome.DROP), int(Outcome.RELEASE)
_REVOKED, _LOST = int(Ending.REVOKED), int(Ending.LOST)
_UNDELIVERABLE = int(Ending.UNDELIVERABLE)
ENDING_BY_REASON = {Reason.EXPIRED: Ending.EXPIRED, Reason.MAXLEN: Ending.DROPPED}
"""Maps the dead-letter reasons that involve no worker to the `Ending` that the task gets."""
REMOVALS_PER_STEP_MAX = 4_000
"""Maximum number of expired or overflowing messages removed in one step.

Later steps remove the rest, and delivery is suspended in the meantime.
"""
TRANSFERS_MAX = 20_000
"""Number of pending transfers per shard at which expiry and overflow drops are suspended.

A pending transfer takes about 300 bytes, compared with 8 bytes for a ready message.
"""


@dataclass(slots=True, eq=False, kw_only=True)
class Queue(QueueBase):
    """A queue, either replicated on a shard or in a node's memory."""

    plain: bool = True  #: fast path: new messages need no limit, TTL or priority checks

    def __post_init__(self) -> None:
        self.plain = _is_plain(self.settings) and not self.retired
        self.rotation.configure(self.settings, ())

    # --- incoming messages ----------------------------------------------------------------

    def put(self, id: int, priority: int) -> None:
        """Add a message on the fast path, where no delay, TTL or size limit applies."""
        if self.rotation.first and not self.filled:
            self._check_out(id, priority, 1)
            return
        ready_ids = self.by_priority[priority]
        if ready_ids is None:
            ready_ids = self.ready_ids(priority)
        ready_ids.ids.append(id)
        self.filled |= 1 << priority

    def enqueue(
        self, id: int, priority: int, *, due_ms: int | None, ttl_ms: int | None, size: int
    ) -> None:
        """Add a message that becomes ready at `due_ms` and expires `ttl_ms` after that."""
        settings, start = self.settings, self.context.now_ms
        priority = min(priority, settings.priority_max)
        if settings.bytes_max is not None:
            self.ensure_attributes().sizes.add(id, size)
        later = due_ms is not None and due_ms > start
        if due_ms is not None and later:
            start = min(due_ms, LATEST_MS)
        expires = self._expiry(start, ttl_ms)
        if later:
            self._schedule(id, priority, start, expires)
        else:
            self._deliver_or_queue(id, priority, 0, expires)
            self.drop_beyond_limits()

    def _expiry(self, start_ms: int, ttl_ms: int | None) -> int | None:
        """Return the expiry time of a message that becomes ready at `start_ms`, if it has one."""
        most = self.settings.ttl_ms
        if ttl_ms is None or (most is not None and most < ttl_ms):
            ttl_ms = most
        return None if ttl_ms is None else min(start_ms + ttl_ms, LATEST_MS)

    def overflow_error(self) -> str:
        """Return why the queue's length limits reject a new message, or "" if they allow it."""
        settings = self.settings
        if settings.overflow == Overflow.DROP_HEAD or (self.rotation.first and not self.filled):
            return ""
        if settings.length_max is not None and (ready := self.ready) >= settings.length_max:
            return (
                f"the queue is full: its length is {ready} and max-length is {settings.length_max}"
            )
        if settings.bytes_max is not None and (size := self.ready_bytes) >= settings.bytes_max:
            return (
                f"the queue is full: it holds {size} "
                f"bytes of ready messages and max-length-bytes is {settings.bytes_max}"
            )
        return ""

    @property
    def dead_letters_rejected(self) -> bool:
        """Whether a message is dead-lettered when the queue's length limits reject it."""
        is_wanted = self.settings.overflow == Overflow.REJECT_PUBLISH_DLX
        return is_wanted and self.settings.dead_exchange is not None

    def dead_letter_rejected(self, id: int, priority: int) -> None:
        """Dead-letter a message that was rejected on publish."""
        assert self.dead_letters_rejected
        self._dead_letter(id, min(priority, self.settings.priority_max), 0, Reason.MAXLEN)

    def _schedule(self, id: int, priority: int, due: int, expires: int | None) -> None:
        attributes = self.ensure_attributes()
        attributes.schedule(id, priority, due)
        if expires is not None:
            attributes.expiries.add(id, expires)
        self.due_queues.schedule(self.id, due)

    def _deliver_or_queue(
        self, id: int, priority: int, deliveries: int, expires: int | None
    ) -> None:
        """Deliver a newly ready message, or queue it until a consumer has capacity."""
        if self._can_deliver_directly(id):
            if expires is not None:
                self.ensure_attributes().out[id] = expires
            self._check_out(id, priority, deliveries + 1)
        elif expires is not None and expires <= self.context.now_ms and self._removals_left():
            self._dead_letter(id, priority, deliveries, Reason.EXPIRED)
        else:
            self._make_ready(id, priority, deliveries, expires)

    def _can_deliver_directly(self, id: int) -> bool:
        """Return whether a message can be delivered immediately without overtaking another."""
        return bool(self.rotation.first) and not self.filled

    def _make_ready(self, id: int, priority: int, deliveries: int, expires: int | None) -> None:
        self.add_ready(id, priority, deliveries, expires)
        if expires is not None:
            self.due_queues.schedule(self.id, expires)

    # --- deliveries -----------------------------------------------------------------------

    def deliver(self) -> None:
        """Deliver ready messages and pending finalizations while consumers have capacity."""
        pending = self.pending_finalizations if self.ends.by_name else None
        if pending is not None and not self.settings.has_restore_pause:
            self._deliver_with_finalizations(pending)
        elif self.aside is None or self.aside.is_only_paused:
            self._deliver_ready()
            return
        else:
            self._release_and_deliver()
        if (aside := self.aside) is not None:
            release.finish_resumes(self, aside)
            self.due_queues.schedule(self.id, release.next_release_ms(self, aside))
            self.rate_timers.schedule(self.id, release.next_resume_ms(self, aside))
            self.aside = aside or None

    def _deliver_with_finalizations(self, pending: PendingFinalizations) -> None:
        deliver_marked(self, pending)
        if self._has_candidates() and self.rotation.first:
            pending.overtaking -= deliver_removed(self, pending, pending.overtaking)
            if self.rotation.first and self.context.now_ms >= pending.renewed_ms + OVERTAKING_MS:
                pending.overtaking, pending.renewed_ms = OVERTAKING_MAX, self.context.now_ms
            self._release_and_deliver()
        deliver_removed(self, pending, IN_FLIGHT_MAX)

    def _has_candidates(self) -> bool:
        """Return whether any message is ready, or is set aside and might be released."""
        return bool(self.filled or (self.aside is not None and self.aside.lists))

    def _release_and_deliver(self) -> None:
        """Deliver ready messages, together with those that can stop being set aside."""
        aside = self.aside
        while aside is not None and self.rotation.first and not self._has_expired():
            was_full = len(aside.released) >= release.RELEASED_MAX
            count = release.release_for_free_consumers(self, aside)
            self._deliver_ready()
            if not count and not (was_full and len(aside.released) < release.RELEASED_MAX):
                return
        self._deliver_ready()

    def _deliver_ready(self) -> None:
        rotation, room = (
            self.rotation,
            self._removals_left() if self._has_expired() else REMOVALS_PER_STEP_MAX,
        )
        while self.filled and rotation.first:
            if not room and self._has_expired():
                return
            if (taken := self.take()) is None:
                return
            id, priority = taken
            wait = None if self.aside is None else self.aside.released.pop(id, None)
            if self.attributes is not None and self._dead_letter_if_expired(id, priority):
                room -= 1
            elif wait is None:
                self._check_out(id, priority, self.counts.pop(id, 0) + 1)
            else:
                self._deliver_released(id, priority, wait)

    def fetch(self, former_consumer: Subscription) -> tuple[int, int] | None:
        """Take the next ready message and return (id, delivery count), or None if there is none.

        The message is assigned to `former_consumer`, which owns the session's fetched messages.
        """
        if self.rotation.paused:
            return None
        room = self._removals_left() if self._has_expired() else REMOVALS_PER_STEP_MAX
        while self.filled:
            if not room and self._has_expired():
                return None
            if (taken := self.take()) is None:
                return None
            id, priority = taken
            self._forget_release(id)
            if self.attributes is not None and self._dead_letter_if_expired(id, priority):
                room -= 1
                continue
            id, count = self._message_to_deliver(id, self.counts.pop(id, 0) + 1)
            former_consumer.held[id] = (
                self.context.index << SINCE_SHIFT | count << COUNT_SHIFT | priority
            )
            self.checked_out[id] = former_consumer
            return id, count
        return None

    def _message_to_deliver(self, id: int, count: int) -> tuple[int, int]:
        """Return the (id, delivery count) to deliver for a dequeued message; see `UniqueQueue`."""
        return id, count

    def settle(self, session: int, outcome: int, ids: Iterable[int]) -> None:
        """Settle the listed messages that are in flight to `session`. Call `deliver` afterward."""
        checked_out, attributes, aside = self.checked_out, self.attributes, self.aside
        for id in ids:
            consumer = checked_out.get(id)
            if consumer is None or consumer.session != session:
                continue
            del checked_out[id]
            mark = None if aside is None else aside.in_flight.pop(id, None)
            packed = self._take_from(consumer, id)
            if outcome != _ACK:
                self._requeue_or_dead_letter(id, packed, outcome)
                # A client releases what it has read ahead, which must not restart the waiting time.
                if mark == LAST_DELIVERY and outcome == _RELEASE and self.is_ready(id):
                    self.ensure_aside().released[id] = LAST_DELIVERY
                if outcome == _RELEASE and (pending := self.pending_finalizations) is not None:
                    pending.record_release(id, session)
            elif attributes is not None:
                ending = attributes.voided.get(id, 0)
                if ending >= REMOVED:
                    settle_removed(self, id, delivery_count_of(packed), _ACK)
                elif ending == _UNDELIVERABLE:
                    self._dead_letter(
                        id, packed & PRIORITY_MASK, delivery_count_of(packed), Reason.DELIVERY_LIMIT
                    )
                attributes.forget(id)

    def mark_started(self, worker: Subscription, ids: Iterable[int]) -> None:
        """Move messages to `worker`, which has the session's started tasks; see `reassign`."""
        self.reassign(worker, ids)

    def reassign(self, holder: Subscription, ids: Iterable[int]) -> list[int]:
        """Move in-flight messages to a pseudo-consumer of their session. Call `deliver` afterward.

        This frees their slots in the prefetch window. Return the messages that are not in flight to
        that session.
        """
        missing = []
        for id in ids:
            consumer = self.checked_out.get(id)
            if consumer is None or consumer.session != holder.session:
                missing.append(id)
            elif consumer is not holder:
                holder.held[id] = self._take_from(consumer, id)
                self.checked_out[id] = holder
        return missing

    def _take_from(self, consumer: Subscription, id: int) -> int:
        """Remove a message from its consumer's prefetch window, and return its `Held` value."""
        held = consumer.held
        packed = held.pop(id)
        if not consumer.waiting and len(held) < consumer.window:
            self.rotation.join(consumer)
        return packed

    def _dead_letter_if_expired(self, id: int, priority: int) -> bool:
        """Check a message's expiry just before delivery, and dead-letter it if it has expired.

        Return whether the message had expired.
        """
        attributes = self.attributes
        expires = None if attributes is None else self.untrack_ready(attributes, id)
        if attributes is None or expires is None:
            return False
        if expires <= self.context.now_ms:
            self._dead_letter(id, priority, self.counts.pop(id, 0), Reason.EXPIRED)
            return True
        attributes.out[id] = expires
        return False

    def _check_out(self, id: int, priority: int, count: int) -> None:
        rotation, context = self.rotation, self.context
        consumer = rotation.first.popleft()
        held = consumer.held
        held[id] = context.index << SINCE_SHIFT | count << COUNT_SHIFT | priority
        self.checked_out[id] = consumer
        ending = self.ending_of(id)
        self.context.effects.append(
            Deliver(consumer.session, consumer.id, self.id, id, count, context.index, ending)
        )
        if len(held) < consumer.window:
            rotation.first.append(consumer)
        else:
            consumer.waiting = False
            if not rotation.first:
                rotation.select_next_rank()

    def _requeue_or_dead_letter(self, id: int, packed: int, outcome: int) -> None:
        """Requeue, dead-letter or drop a message that was settled without acknowledgement."""
        priority, count, expires = packed & PRIORITY_MASK, delivery_count_of(packed), None
        if self.attributes is not None:
            if self.ending_of(id) >= REMOVED:
                settle_removed(self, id, count, outcome)
                return
            expires = self.attributes.out.pop(id, None)
            if id in self.attributes.revoked:
                self._schedule_finalization(id, Ending.WITHDRAWN)
                self.attributes.forget(id)
                return
        limit = self.settings.delivery_limit
        if outcome == _DROP:
            self._dead_letter(id, priority, count, Reason.REJECTED)
        elif expires is not None and expires <= self.context.now_ms:
            self._dead_letter(id, priority, count, Reason.EXPIRED)
        elif outcome == _RELEASE:
            self._requeue(id, priority, count - 1, expires)
        elif limit is not None and count > limit and self.ending_of(id) != _LOST:
            if self.ends_tasks and not self.ending_of(id):
                self.ensure_attributes().voided[id] = _UNDELIVERABLE
                self._requeue(id, priority, count, None)
            else:
                self._dead_letter(id, priority, count, Reason.DELIVERY_LIMIT)
        else:
            self._requeue(id, priority, count, expires)

    # --- tasks that are set aside ---------------------------------------------------------

    def apply_task_rules(self) -> None:
        """Pause and resume task names according to the settings. Call `deliver` afterward."""
        rules = tuple(each for each in self.settings.tasks if each != RESTORE_RULE)
        if rules or self.aside is not None:
            context = self.context
            self.ensure_aside().apply_rules(rules, context.index, context.id, context.rate_ms)

    def enqueue_paused(
        self, id: int, priority: int, task: str, ttl_ms: int | None, size: int
    ) -> None:
        """Add a call of a paused task directly to its wait list."""
        due_ms = self.ensure_aside().add(id, Wait(task), 0)
        expires = self._expiry(self.context.now_ms, ttl_ms)
        placement = WithdrawnMessage(min(priority, self.settings.priority_max), 0, due_ms, expires)
        self.reinsert(id, placement, 0 if self.settings.bytes_max is None else size)

    def reinsert(self, id: int, gone: WithdrawnMessage, size: int) -> None:
        """Make a withdrawn message ready or, if it has a due time, scheduled."""
        if size:
            self.ensure_attributes().sizes.add(id, size)
        if gone.due_ms is None:
            self._make_ready(id, gone.priority, gone.deliveries, gone.expires_ms)
        else:
            self._schedule(id, gone.priority, gone.due_ms, gone.expires_ms)
            self.due_queues.schedule(self.id, gone.expires_ms)

    def _deliver_released(self, id: int, priority: int, wait: Wait) -> None:
        """Deliver a dequeued message to a consumer that has not declined it, or set it aside."""
        aside, deliveries = self.ensure_aside(), self.counts.pop(id, 0)
        if (chosen := release.choose_consumer(self, aside, wait)) is None:
            self.add_ready(id, priority, deliveries, self.ensure_attributes().out.pop(id, None))
            release.set_aside(self, aside, id, wait)
            return
        consumer, mark = chosen
        self.rotation.serve_next(consumer)
        self._check_out(id, priority, deliveries + 1)
        self.rotation.select_next_rank()
        aside.in_flight[next(reversed(consumer.held))] = mark  # a unique task may change its ID

    def _forget_release(self, id: int) -> None:
        if self.aside is not None and self.aside.released.pop(id, None) is not None:
            self.due_queues.schedule(self.id, 0)  # another message may now be released
            self.rate_timers.schedule(self.id, 0)

    def withdraw(self, id: int) -> WithdrawnMessage | None:
        """Remove a waiting message. One that was set aside is reported as due now."""
        gone, aside = WaitingMessages.withdraw(self, id), self.aside
        if gone is None or aside is None:
            return gone
        self._forget_release(id)
        if gone.due_ms is None or gone.due_ms not in aside.by_due:
            return gone
        return gone._replace(deliveries=aside.remove(id, gone.due_ms), due_ms=self.context.now_ms)

    def clear(self, out: Collection[int]) -> int:
        if self.aside is not None:
            self.aside.clear()
        return WaitingMessages.clear(self, out)

    # --- finalization ---------------------------------------------------------------------

    @property
    def _reserves_voided_for_workers(self) -> bool:
        """Whether revoked and lost tasks are reserved for Celery workers, which finalize them.

        In a queue without workers, ordinary consumers receive these messages, along with their
        `Ending`.
        """
        return self.ends.is_on and self.ends_tasks

    def _requeue(self, id: int, priority: int, deliveries: int, expires: int | None) -> None:
        """Make a message ready again, or set it aside if it only needs finalization."""
        if not (self.ending_of(id) and self._reserves_voided_for_workers):
            self._make_ready(id, priority, deliveries, expires)
            return
        marked = MarkedMessage(self.ending_of(id), priority, deliveries, self.context.now_ms)
        self.ensure_attributes().forget(id)
        self.ends.get_or_create(self.vhost, self.name).marked[id] = marked

    def _schedule_finalization(self, id: int, ending: Ending, by: str = "") -> None:
        """Schedule finalization for a message that has been removed or parked."""
        self.ends.track_removed(
            self.vhost,
            self.name,
            id,
            cause_at(self.context.now_ms, ending, by),
            self.context.rules,
        )

    def schedule_finalization_of_waiting(self, ending: Ending, by: str) -> None:
        """Schedule finalization for all ready and scheduled messages.

        The id sets are handed over without copying, so the caller must stop using them.
        """
        if not self.ends.is_on:
            return
        scheduled = () if self.attributes is None else self.attributes.scheduled
        later = [ReadyIds(each.between(0, LATEST_MS)) for each in scheduled if each is not None]
        cause = cause_at(self.context.now_ms, ending, by)
        for ids in (*self.by_priority, *later):
            if ids is not None:
                self.ends.track_all_removed(self.vhost, self.name, ids, cause, self.context.rules)

    def _cancel_finalization(self, id: int, gone: WithdrawnMessage) -> None:
        """Cancel the pending finalization of a parked message that is being reactivated."""
        if gone.parked is not None and (pending := self.pending_finalizations) is not None:
            pending.cancel(id)

    # --- outgoing messages ----------------------------------------------------------------

    def _removals_left(self) -> int:
        """Return how many more expired or overflowing messages may be removed in this step."""
        if self.settings.dead_exchange is None:
            return REMOVALS_PER_STEP_MAX
        return min(REMOVALS_PER_STEP_MAX, max(0, TRANSFERS_MAX - len(self.transfers)))

    def _has_expired(self) -> bool:
        """Return whether the queue still contains an expired message."""
        expires = None if self.attributes is None else self.attributes.expiries.next_due()
        return expires is not None and expires <= self.context.now_ms

    def _is_behind(self) -> bool:
        """Return whether delivery is suspended until a backlog of expired messages is removed."""
        return self._has_expired()

    def _remove_dead(self, id: int, reason: Reason) -> None:
        """Remove and dead-letter a waiting message that has expired or exceeds a limit."""
        gone = self.withdraw(id)
        assert gone is not None
        self._dead_letter(id, gone.priority, gone.deliveries, reason)

    def _dead_letter(self, id: int, priority: int, deliveries: int, reason: Reason) -> None:
        """Transfer, park or discard a dead letter that is no longer waiting or in flight."""
        settings = self.settings
        if reason is Reason.EXPIRED:
            self.transfers.expired += 1
        if self.attributes is not None:
            self.attributes.forget_size(id)
            ending = self.attributes.voided.pop(id, None)
            if ending == _UNDELIVERABLE:
                reason = Reason.DELIVERY_LIMIT
            # A task that only needs finalization must not run in another queue.
            elif ending is not None:
                if reason in ENDING_BY_REASON:
                    self._schedule_finalization(id, ENDING_BY_REASON[reason])
                elif (
                    reason is Reason.DELIVERY_LIMIT
                    and self.context.rules.finalizes_revoked_at_limit
                ):
                    self._schedule_finalization(id, Ending.WITHDRAWN)
                return
        if settings.dead_exchange is not None:
            gone = WithdrawnMessage(priority, deliveries)
            self._transfer(id, gone, reason, settings.dead_exchange, settings.dead_key)
        elif reason is Reason.DELIVERY_LIMIT:
            self.park(id, priority, deliveries, reason)
        elif reason in ENDING_BY_REASON and self.ends.is_on:
            self._schedule_finalization(id, ENDING_BY_REASON[reason])

    def _transfer(
        self, id: int, gone: WithdrawnMessage, reason: Reason, exchange: str, key: str | None
    ) -> None:
        number = self.transfers.next
        transfer = Transfer(
            number=number,
            queue=self.id,
            id=id,
            priority=gone.priority,
            count=gone.deliveries,
            reason=reason,
            exchange=exchange,
            key=key,
            at_ms=self.context.now_ms,
            due_ms=gone.due_ms,
            expires_ms=gone.expires_ms,
            parked=gone.parked,
            vhost=self.vhost,
            name=self.name,
        )
        self.transfers.add(transfer)
        self.context.effects.append(TransferStarted(number))

    # --- operator requests ----------------------------------------------------------------

    def purge(self, by: str = "") -> int:
        """Remove all ready and scheduled messages on behalf of `by`, and return the count."""
        self.schedule_finalization_of_waiting(Ending.PURGED, by)
        return self.clear(self.checked_out)

    def remove_waiting(self, ids: Iterable[int], by: str = "") -> int:
        """Remove the listed messages that are waiting, and return the count."""
        count, pending = 0, self.pending_finalizations
        for id in ids:
            gone = self.withdraw(id)
            if gone is None and (pending is None or pending.marked.pop(id, None) is None):
                continue
            count += 1
            if self.attributes is not None:
                self.attributes.voided.pop(id, None)
            if gone is None or gone.parked is None:  # a parked task is already finalized
                self._schedule_finalization(id, Ending.DELETED, by)
        return count

    def remove_calls(self, ids: Iterable[int]) -> list[int]:
        """Remove the listed messages that are waiting, and return those that were removed."""
        return [id for id in ids if Queue.remove_waiting(self, (id,))]

    def wake(self, ids: Iterable[int]) -> int:
        """Make the listed scheduled or parked messages ready, and return the count."""
        attributes = self.attributes
        if attributes is None:
            return 0
        woken: list[tuple[int, int, int, WithdrawnMessage]] = []
        for id in ids:
            if attributes.holds(id):
                size = attributes.size_of(id)
                gone = self.withdraw(id)
                assert gone is not None
                self._cancel_finalization(id, gone)
                woken.append((-gone.priority, id, size, gone))
        for _, id, size, gone in sorted(woken, key=lambda item: item[:2]):
            expires = gone.expires_ms
            if expires is not None and gone.due_ms is not None:
                expires = min(self.context.now_ms + expires - gone.due_ms, LATEST_MS)
            if size:
                attributes.sizes.add(id, size)
            # Reset the delivery count so that the message gets further attempts. A count of 1 keeps
            # it marked as redelivered.
            self._deliver_or_queue(id, gone.priority, min(gone.deliveries, 1), expires)
        self.drop_beyond_limits()
        return len(woken)

    def move(self, ids: Iterable[int], exchange: str, key: str | None) -> int:
        """Transfer the listed waiting messages to an exchange, and return the number transferred.

        Messages that only need finalization are skipped, because they would run as ordinary tasks
        in the destination queue.
        """
        before = self.transfers.next
        for id in ids:
            gone = None if self.ending_of(id) else self.withdraw(id)
            if gone is not None:
                self._cancel_finalization(id, gone)
                self._transfer(id, gone, Reason.MOVED, exchange, key)
        return self.transfers.next - before

    @property
    def is_surely_empty(self) -> bool:
        """Whether the queue is known to be empty.

        This check is fast, but it can be false even though the queue is empty.
        """
        return not self.filled and not self.checked_out and self.attributes is None

    def revoke_members(self, ids: Collection[int], by: str) -> tuple[int, int]:
        """Revoke members of groups, and mark those that `revoke` would not have finalized."""
        if not (self._reserves_voided_for_workers and self.context.rules.removes_revoked_members):
            return self.mark_revoked(ids)
        parked = {} if self.attributes is None else self.attributes.parked
        waited, _ = self.mark_revoked([id for id in ids if id in parked])
        removed, marked = self.revoke(ids, by)
        return waited + removed, marked

    def mark_revoked(self, ids: Iterable[int]) -> tuple[int, int]:
        """Mark messages as revoked, so that their next consumer finalizes them.

        Return (waiting messages marked, in-flight messages marked). Call `deliver` afterward.
        """
        waited = marked = 0
        for id in ids:
            if self.ending_of(id):
                continue
            if id in self.checked_out:
                self.ensure_attributes().out.pop(id, None)  # it must not expire before delivery
                self.ensure_attributes().voided[id] = _REVOKED
                marked += 1
            elif self._reserves_voided_for_workers and (gone := self.withdraw(id)) is not None:
                self._cancel_finalization(id, gone)
                self.ensure_attributes().voided[id] = _REVOKED
                self._requeue(id, gone.priority, gone.deliveries, None)
                waited += 1
                continue
            elif self.is_waiting(id):
                self.ensure_attributes().voided[id] = _REVOKED
                self._expedite(id)
                waited += 1
        return waited, marked

    def _expedite(self, id: int) -> None:
        """Make a waiting message ready and remove its expiry.

        If the queue is at its length limit, a scheduled or parked message keeps its state, because
        it would otherwise evict other messages.
        """
        size = 0 if self.attributes is None else self.attributes.size_of(id)
        gone = self.withdraw(id)
        assert gone is not None
        self._cancel_finalization(id, gone)
        if size:
            self.ensure_attributes().sizes.add(id, size)
        has_room = self._fits_limits(1, size)
        if gone.due_ms is not None and not has_room:
            self._schedule(id, gone.priority, gone.due_ms, None)
        elif gone.parked is not None and not has_room:
            self.park(id, gone.priority, gone.deliveries, gone.parked)
        else:
            self._make_ready(id, gone.priority, gone.deliveries, None)

    def ending_of(self, id: int) -> int:
        """Return why a message must be finalized instead of run (an `Ending`), or 0 to run it."""
        return 0 if self.attributes is None else self.attributes.voided.get(id, 0)

    def revoke(self, ids: Iterable[int], by: str = "") -> tuple[int, int]:
        """Revoke the listed messages, and return the counts (removed, marked).

        Waiting messages are removed. In-flight messages are marked, so that they are dropped if
        they are requeued. Messages that are present only for finalization are kept.
        """
        removed = marked = 0
        for id in ids:
            ending = self.ending_of(id)
            if ending >= REMOVED or (ending and id not in self.checked_out):
                continue
            if id in self.checked_out:
                self.ensure_attributes().revoked[id] = None
                marked += 1
            elif (gone := self.withdraw(id)) is not None:
                removed += 1
                if gone.parked is None:
                    self._schedule_finalization(id, Ending.WITHDRAWN, by)
        return removed, marked

    def restore_unroutable(self, transfer: Transfer) -> None:
        """Take back a message whose transfer matched no queue.

        A moved message returns to its previous state, and a dead letter is parked.
        """
        id, priority, count = transfer.id, transfer.priority, transfer.count
        if transfer.reason is not Reason.MOVED:
            self.park(id, priority, count, transfer.reason)
            if transfer.reason in ENDING_BY_REASON:
                self._schedule_finalization(id, ENDING_BY_REASON[transfer.reason])
        elif transfer.parked is not None:
            self.park(id, priority, count, transfer.parked)
        elif transfer.due_ms is not None and transfer.due_ms > self.context.now_ms:
            self._schedule(id, priority, transfer.due_ms, transfer.expires_ms)
        elif transfer.expires_ms is not None and transfer.expires_ms <= self.context.now_ms:
            self._dead_letter(id, priority, count, Reason.EXPIRED)
        else:
            self._deliver_or_queue(id, priority, count, transfer.expires_ms)
            self.drop_beyond_limits()

    # --- time and limits ------------------------------------------------------------------

    def next_due(self) -> int | None:
        """Return when the queue next needs `process_due`, apart from `next_rate_due`, or None.

        The time is in the past if work is left over from an earlier step.
        """
        if self._is_beyond_limits():
            return 0
        due = None if self.attributes is None else self.attributes.next_due()
        expires = None if self.told else self.expires_at()
        released = None if self.aside is None else release.next_release_ms(self, self.aside)
        return min((time for time in (due, expires, released) if time is not None), default=None)

    def next_rate_due(self) -> int | None:
        """Return the `Context.rate_ms` at which a rate or hold next needs `process_due`, if any."""
        return None if self.aside is None else release.next_resume_ms(self, self.aside)

    def next_timer(self) -> int | None:
        """Return the earlier of `next_due` and `next_rate_due`, in the shard's time."""
        due, rate_due = self.next_due(), self.next_rate_due()
        if rate_due is None:
            return due
        rate_due -= self.context.rate_offset_ms
        return rate_due if due is None else min(due, rate_due)

    def schedule_timers(self) -> None:
        self.due_queues.schedule(self.id, self.next_due())
        self.rate_timers.schedule(self.id, self.next_rate_due())

    def process_due(self, limit: int) -> int:
        """Process up to `limit` messages that are due or expired, and return the count."""
        now, attributes, done = self.context.now_ms, self.attributes, 0
        if attributes is not None:
            for priority, id, due in self._in_admission_order(attributes.pop_due(now, limit)):
                expires = attributes.expiries.due_of(id)
                attributes.expiries.remove(id)
                if expires is not None and due < expires <= now:
                    # The message both became due and expired since the last entry, so even an idle
                    # consumer must not receive it.
                    if self._removals_left():
                        self._dead_letter(id, priority, 0, Reason.EXPIRED)
                    else:
                        self._make_ready(id, priority, 0, expires)
                else:
                    self._deliver_or_queue(id, priority, 0, expires)
                done += 1
            for id in attributes.expiries.pop_due(now, min(limit - done, self._removals_left())):
                self._remove_dead(id, Reason.EXPIRED)
                done += 1
        if self.aside is not None:
            done += release.release_in_bulk(self, self.aside, limit - done)
        done += self.drop_beyond_limits()
        if self._has_candidates() and self.rotation.first and not self._has_expired():
            self.deliver()
        if self.is_expired and not self.told:
            self.told = True
            self.context.effects.append(QueueExpired(self.id))
        return done

    def _in_admission_order(self, due: list[tuple[int, int, int]]) -> list[tuple[int, int, int]]:
        """Order the (priority, id, due time) of messages that became due; see `UniqueQueue`."""
        return due

    def retire(self) -> None:
        """Reject all further use of the queue, as if it had been deleted."""
        self.retired, self.plain = True, False

    def retired_replacement(self) -> Queue:
        """Return an empty, retired queue to replace this queue after a client has deleted it.

        The replacement remains until the metadata shard has removed the queue. It must be unusable,
        because any new messages would be deleted with it.
        """
        return Queue(
            id=self.id,
            flags=self.flags,
            arguments=self.arguments,
            settings=self.settings,
            settings_index=self.settings_index,
            vhost=self.vhost,
            name=self.name,
            context=self.context,
            transfers=self.transfers,
            due_queues=self.due_queues,
            rate_timers=self.rate_timers,
            ends=self.ends,
            retired=True,
            ends_tasks=self.ends_tasks,
        )

    def configure(self, settings: QueueSettings, index: int) -> None:
        """Change the settings. Call `deliver` afterward.

        Limits, the single active consumer setting and pausing also apply to existing messages.
        """
        self.settings, self.settings_index = settings, index
        self.plain = _is_plain(settings) and not self.retired
        self.rotation.configure(settings, self.consumers.values())
        self.apply_task_rules()
        self.update_code_versions()
        if settings.bytes_max is None and self.attributes is not None:
            self.attributes.forget_sizes()
        self.told = False
        self.schedule_timers()

    def drop_beyond_limits(self) -> int:
        """Drop a bounded number of overflowing messages, and return the count.

        The oldest messages of the lowest priority are dropped first.
        """
        if not self._is_beyond_limits():
            return 0
        done, room = 0, self._removals_left()
        while self._is_beyond_limits():
            if done == room:
                self.due_queues.schedule(self.id, 0)
                break
            self._remove_dead(self._first_to_drop(), Reason.MAXLEN)
            done += 1
        if self.name == UNROUTABLE_TASKS:
            self.transfers.unroutable_dropped += done
        return done

    def _first_to_drop(self) -> int:
        return self.ready_ids((self.filled & -self.filled).bit_length() - 1).first

    def _fits_limits(self, messages: int, size: int) -> bool:
        """Return whether the limits allow `messages` more ready messages totaling `size` bytes."""
        length_max, bytes_max = self.settings.length_max, self.settings.bytes_max
        if length_max is not None and self.ready + messages > length_max:
            return False
        return bytes_max is None or self.ready_bytes + size <= bytes_max

    def _is_beyond_limits(self) -> bool:
        if self.plain or not self.filled or self.settings.overflow != Overflow.DROP_HEAD:
            return False
        return not self._fits_limits(0, 0)

    # --- closed sessions ------------------------------------------------------------------

    def reclaim_messages(self, holder: Subscription) -> None:
        """Take back all in-flight messages of a closed session's consumer.

        Started tasks are marked as lost, and other messages are requeued for redelivery. Call
        `deliver` afterward.
        """
        assert holder.window == 0
        # Sort for determinism: dead letters get consecutive transfer numbers, and `held` has a
        # different order on a replica that was restored from a checkpoint.
        for id in sorted(holder.held):
            del self.checked_out[id]
            if self.aside is not None:
                self.aside.in_flight.pop(id, None)
            packed = holder.held[id]
            if holder.id == WORKER_ID and self.ending_of(id) < REMOVED:
                self._mark_lost(id, packed)
                continue
            # A delivery made by the current entry never reached the session, so another worker must
            # finalize the task.
            unseen = packed >> SINCE_SHIFT == self.context.index
            release = unseen and self.ending_of(id) == _UNDELIVERABLE
            self._requeue_or_dead_letter(
                id, packed, Outcome.RELEASE if release else Outcome.REQUEUE
            )
        holder.held.clear()

    def _mark_lost(self, id: int, packed: int) -> None:
        """Mark a started task as lost, so that another consumer finalizes it."""
        attributes = self.ensure_attributes()
        attributes.out.pop(id, None)  # it must not expire before delivery
        # A task that was revoked while running may still have finished with another outcome. The
        # consumer checks for that only if the task is marked as lost.
        attributes.revoked.pop(id, None)
        if attributes.voided.get(id) != _UNDELIVERABLE:
            attributes.voided[id] = _LOST
        self._requeue(id, packed & PRIORITY_MASK, delivery_count_of(packed), None)

    # --- invariants -----------------------------------------------------------------------

    def check(self) -> None:
        """Assert the invariants that hold between two commands. This scans all messages."""
        assert not (self.rotation.first and self.has_deliverable()) or self._is_behind()
        self.check_waiting()
        for id, holder in self.checked_out.items():
            assert id in holder.held and not self.is_waiting(id)
        former_consumers = self.former_consumers()
        holders = [*self.consumers.values(), *former_consumers]
        assert sum(len(holder.held) for holder in holders) == len(self.checked_out)
        self.rotation.check(self.consumers.values())
        for former_consumer in former_consumers:
            assert not former_consumer.waiting and former_consumer.window == 0
        assert self.due_queues.covers(self.id, self.next_due())
        assert self.rate_timers.covers(self.id, self.next_rate_due())
        release.check_set_aside(self, self.aside or SetAsideTasks())
        assert self.aside is None or self.aside.in_flight.keys() <= self.checked_out.keys()
        if (attributes := self.attributes) is not None:
            assert all(id in self.checked_out for id in (*attributes.out, *attributes.revoked))
            assert all(id in self.checked_out or self.is_waiting(id) for id in attributes.voided)
            removed = {id for id, ending in attributes.voided.items() if ending >= REMOVED}
            assert not removed or (
                self.pending_finalizations is not None
                and removed <= self.pending_finalizations.out.keys()
            )
            assert self.settings.bytes_max is not None or not len(attributes.sizes)


def _is_plain(settings: QueueSettings) -> bool:
    unlimited = settings.length_max is None and settings.bytes_max is None
    return unlimited and settings.ttl_ms is None and settings.priority_max >= PRIORITY_MAX
