"""A queue with unique tasks: per unique ID, one message is in flight and one copy is waiting.

A queue is converted to a `UniqueQueue` by its first unique task, and converted back after its last
one has left, so other queues pay no overhead. `calls.py` defines *copy* and *anchor*.

1. A new call joins the waiting copy as its newest call, or becomes the copy. A retry and a requeued
   or redriven message join as the oldest call, unless the newest is an even older repeat. A call
   with its caller's own ETA joins only when it is due, and replaces only earlier calls' arguments.
2. The copy has the position and fairness key of its anchor, and the earliest due time, the highest
   priority and the latest expiry of its calls. Its delivery count is that of its newest call.
3. A copy that is due is *held* while another message with its ID is in flight. It is then stored as
   a message scheduled for `HELD_MS`, so it uses no prefetch slot and counts toward no limit.
4. When the copy is delivered, dead-lettered or moved, its newest call takes the anchor's place and
   the other calls are merged into that one. Merging earlier could make a call wait for the result
   of a call that is then replaced.

A task whose worker was lost keeps holding back the copy until it is finalized. The task may still
be running or be retried, and a retry must not run old arguments after newer ones.
"""

from array import array
from collections.abc import Collection, Iterable, Iterator
from itertools import islice
from typing import Final

from broker.services.queues.deduplication import FirstCall
from broker.services.queues.fairness.keyed_queue import KeyedQueue
from broker.services.queues.fairness.scheduler import FairScheduler
from broker.services.queues.finalize.pending import cause_at
from broker.services.queues.queue import Queue
from broker.services.queues.ready_ids import ReadyIds
from broker.services.queues.set_aside.waits import ASIDE_MS
from broker.services.queues.unique.calls import Calls, UniqueCalls
from broker.services.queues.waiting import WithdrawnMessage as Placement
from broker.wire.keys import DEFAULT_KEY_SETTINGS
from broker.wire.queues import Ending, Reason
from broker.wire.unique import HELD_MS, SUPERSEDED, CallKind, UniqueCall

CALLS_PER_COPY_MAX: Final = 10_000
"""Maximum number of calls in one copy, all of which are merged in a single step."""
JOINED_MAX: Final = 100_000
"""Maximum number of joined calls per queue. Each takes about 250 bytes.

At either limit, each further call displaces a recent one, which is revoked instead of merged. A
copy always keeps its anchor and its two newest calls, so it runs in time with the last arguments.
"""
_BYTES_PER_CALL: Final = 170


def _debounce(start_ms: int, quiet_ms: int, at_latest_ms: int) -> tuple[int, int | None]:
    """Return a call's due time, and the latest time to which further calls may postpone it."""
    deadline = min(start_ms + at_latest_ms, HELD_MS - 1) if quiet_ms else None
    return min(start_ms + quiet_ms, HELD_MS - 1), deadline


class UniqueQueue(KeyedQueue):
    """A queue that contains unique tasks."""

    __slots__ = ("_ended", "calls")

    def __init__(
        self,
        queue: Queue,
        changed: dict[int, None],
        scheduler: FairScheduler | None = None,
        calls: UniqueCalls | None = None,
    ) -> None:
        """Take over the state of a queue; see `KeyedQueue`. `calls` comes from a checkpoint."""
        super().__init__(queue, changed, scheduler)
        self.calls = UniqueCalls() if calls is None else calls
        self._ended: list[int] = []  #: messages that may no longer hold back their copy

    def index_bytes(self) -> int:
        calls = len(self.calls.hashes) + len(self.calls.joined)
        return super().index_bytes() + _BYTES_PER_CALL * calls

    def end_entry(self) -> Queue:
        if self._ended:
            self.deliver()
        for id in self._left:
            if not self._is_retained(id):
                self.calls.forget(id)
        self._ended.clear()
        queue = super().end_entry()
        if self.calls:  # scheduled, parked and lost tasks do not keep a `KeyedQueue` in use
            return self
        return KeyedQueue(self, self._changed, self.scheduler) if queue is self else queue

    @property
    def uses_keys(self) -> bool:
        """Whether the queue also has fairness keys, limits or a hold."""
        keys = self.scheduler.by_name
        if self.settings.limits is not None or len(keys) > ("" in keys):
            return True
        return any(key.held_ms or key.settings != DEFAULT_KEY_SETTINGS for key in keys.values())

    def record_possible_departure(self, id: int) -> None:
        super().record_possible_departure(id)
        if self.calls.running:
            self._ended.append(id)

    # --- joining --------------------------------------------------------------------------

    def enqueue_call(
        self,
        id: int,
        call: UniqueCall,
        priority: int,
        *,
        due_ms: int | None,
        ttl_ms: int | None,
        size: int,
    ) -> None:
        """Add a call of a unique task. The other arguments are those of `enqueue`."""
        start, is_newest = max(self.context.now_ms, due_ms or 0), call.kind is CallKind.NEW
        quiet_ms = call.quiet_ms if is_newest else 0
        due, deadline = _debounce(start, quiet_ms, call.at_latest_ms)
        if self.settings.bytes_max is not None:
            self.ensure_attributes().sizes.add(id, size)
        self.calls.track(id, call.hash, call.task_id)
        self.calls.record_time(id, call.called_ms, is_repeat=not is_newest)
        priority = min(priority, self.settings.priority_max)
        placement = Placement(priority, 0, due, self._expiry(due, ttl_ms))
        if call.joins_when_due and start > self.context.now_ms:
            self.calls.defer(id, quiet_ms, call.at_latest_ms)
            placement = placement._replace(due_ms=min(start, due))
        self._admit(id, placement, may_deliver=True, is_newest=is_newest, deadline=deadline)
        self.drop_beyond_limits()

    def has_copy(self, hash: int) -> bool:
        """Return whether a call with this unique ID would join a waiting copy."""
        return self.calls.anchors.second_of(hash) is not None

    def _schedule(self, id: int, priority: int, due: int, expires: int | None) -> None:
        self._admit(id, Placement(priority, 0, due, expires))

    def _make_ready(self, id: int, priority: int, deliveries: int, expires: int | None) -> None:
        self._admit(id, Placement(priority, deliveries, None, expires))

    def _deliver_or_queue(
        self, id: int, priority: int, deliveries: int, expires: int | None
    ) -> None:
        self._admit(id, Placement(priority, deliveries, None, expires), may_deliver=True)

    def _in_admission_order(self, due: list[tuple[int, int, int]]) -> list[tuple[int, int, int]]:
        """Put deferred calls last, because an anchor must be back in place before they join it."""
        return sorted(due, key=lambda each: self.calls.is_deferred(each[1]))

    def _admit(
        self,
        id: int,
        new: Placement,
        *,
        may_deliver: bool = False,
        is_newest: bool = False,
        deadline: int | None = None,
    ) -> None:
        """Make a message wait, as part of its copy if it is a unique task.

        Every message that starts or resumes waiting passes through this method.

        Args:
            may_deliver: Whether the message may be delivered immediately.
            deadline: For a debounced call, the latest time to which it may be postponed.
        """
        calls = self.calls
        hash = None if self.ending_of(id) else calls.hashes.second_of(id)
        if hash is None:
            self._place(id, new, may_deliver=may_deliver)
            return
        self._changed[self.id] = None
        id_shows_age = False
        if calls.is_deferred(id):
            if (new.due_ms or 0) > self.context.now_ms:
                self._place(id, new)
                return
            due, deadline = _debounce(self.context.now_ms, *calls.end_deferral(id))
            new = new._replace(due_ms=due)
            id_shows_age = not calls.is_repeat(id)  # a moved call has a new ID
            calls.mark_as_repeat(id)
        if calls.running.get(hash) == id:
            calls.record_requeue(id, hash)
        anchor = calls.anchors.second_of(hash)
        if anchor is None:
            calls.anchors.add(hash, id)
            if deadline is not None:
                calls.deadlines.add(hash, deadline)
        if anchor is None or anchor == id:
            self._place(id, self._held_if_running(hash, new), may_deliver=may_deliver)
            return
        old = self._placement_of(anchor)
        combined = self._held_if_running(hash, self._combine(hash, old, new, deadline))
        self._make_room(hash, anchor)
        if self.attributes is not None:
            self.attributes.forget_size(id)  # a copy has the size of its first call
        is_newest = is_newest or calls.is_newer(id, hash, anchor, id_shows_age=id_shows_age)
        if self.context.rules.counts_newest_call:
            combined = combined._replace(deliveries=(new if is_newest else old).deliveries)
            if self.aside is not None and is_newest and self.aside.deliveries.pop(anchor, 0):
                old = old._replace(deliveries=0)  # replacing the anchor would make it ready
        successor = calls.join(hash, id, is_newest=is_newest)
        if successor != anchor or combined[:3] != old[:3]:
            self._replace(anchor, successor, combined, may_deliver=may_deliver)
        elif combined.expires_ms != old.expires_ms:
            # Withdrawing the anchor would cost its fairness key its turn at every call.
            expiries = self.ensure_attributes().expiries
            expiries.remove(anchor)
            if combined.expires_ms is not None:
                expiries.add(anchor, combined.expires_ms)

    def _combine(
        self, hash: int, old: Placement, new: Placement, deadline: int | None
    ) -> Placement:
        """Return the placement of a copy that a call joins, and update the copy's deadline."""
        now, deadlines = self.context.now_ms, self.calls.deadlines
        old_due = now if old.due_ms in (None, HELD_MS) else old.due_ms or now
        new_due = new.due_ms or now
        latest = min(deadlines.pop(hash) or old_due, deadline or new_due)
        due = min(new_due, old_due if deadline is None else latest)
        if latest > max(due, now):
            deadlines.add(hash, latest)
        expiries = (old.expires_ms, new.expires_ms)
        return Placement(
            max(old.priority, new.priority),
            max(old.deliveries, new.deliveries),
            due,
            None if None in expiries else max(filter(None, expiries)),
        )

    def _held_if_running(self, hash: int, placement: Placement) -> Placement:
        """Return a copy's placement with the due time `HELD_MS` if it is held, or None if ready."""
        if (placement.due_ms or 0) > self.context.now_ms:
            return placement
        return placement._replace(due_ms=HELD_MS if hash in self.calls.running else None)

    def _make_room(self, hash: int, anchor: int) -> None:
        """Supersede a recent call of a copy if another call would exceed a limit."""
        calls = self.calls.copies.get(hash)
        if calls and (len(calls) >= CALLS_PER_COPY_MAX or len(self.calls.joined) >= JOINED_MAX):
            # Keep the newest call if there is another, because the joining call may be older.
            ids = [id for id in islice(reversed(calls), 3) if id != anchor]
            if len(ids) > 1:
                self.calls.remove(hash, ids[1])
                self._schedule_finalization(ids[1], Ending.DELETED, SUPERSEDED)

    def _placement_of(self, anchor: int) -> Placement:
        attributes = self.attributes
        expires = None if attributes is None else attributes.expiries.due_of(anchor)
        if attributes is not None and (scheduled := attributes.due_of(anchor)) is not None:
            # A copy that is set aside counts as ready, so that further calls leave it there.
            due = scheduled[1] if scheduled[1] < ASIDE_MS else None
            aside = self.aside if self.context.rules.counts_newest_call else None
            deliveries = 0 if aside is None else aside.deliveries.get(anchor, 0)
            return Placement(scheduled[0], deliveries, due, expires)
        priority = next(p for p, ids in enumerate(self.by_priority) if ids and anchor in ids)
        return Placement(priority, self.counts.get(anchor, 0), None, expires)

    def _place(self, id: int, placement: Placement, *, may_deliver: bool = False) -> None:
        priority, deliveries, due, expires, _ = placement
        if due is not None:
            super()._schedule(id, priority, due, expires)
        elif may_deliver:
            super()._deliver_or_queue(id, priority, deliveries, expires)
        else:
            super()._make_ready(id, priority, deliveries, expires)

    def _replace(
        self, anchor: int, successor: int, placement: Placement, *, may_deliver: bool = False
    ) -> None:
        """Withdraw a copy's anchor, and place the same message or a new anchor."""
        size = 0 if self.attributes is None else self.attributes.size_of(anchor)
        self.withdraw(anchor)
        if size:
            self.ensure_attributes().sizes.add(successor, size)
        self._place(successor, placement, may_deliver=may_deliver)

    def withdraw(self, id: int) -> Placement | None:
        gone = super().withdraw(id)
        is_held = gone is not None and gone.due_ms == HELD_MS
        return gone._replace(due_ms=self.context.now_ms) if gone and is_held else gone

    # --- delivery -------------------------------------------------------------------------

    def deliver(self) -> None:
        ended, self._ended = self._ended, []
        for id in ended:
            self._release_copy_behind(id)
        super().deliver()

    def _release_copy_behind(self, id: int) -> None:
        """Make the held copy ready if `id` held it back and has finished."""
        calls = self.calls
        hash = calls.hashes.second_of(id)
        if hash is None or calls.running.get(hash) != id or self._is_unfinished(id):
            return
        del calls.running[hash]
        anchor = calls.anchors.second_of(hash)
        if anchor is not None and (old := self._placement_of(anchor)).due_ms == HELD_MS:
            self._replace(anchor, anchor, old._replace(due_ms=None))

    def _is_unfinished(self, id: int) -> bool:
        return id in self.checked_out or id in self._marked or bool(self.ending_of(id))

    def _check_out(self, id: int, priority: int, count: int) -> None:
        id, count = self._message_to_deliver(id, count)
        super()._check_out(id, priority, count)

    def _message_to_deliver(self, id: int, count: int) -> tuple[int, int]:
        copy = self.calls.copy_of(id)
        if copy is None:
            return id, count
        newest = self.calls.running[copy[0]] = self._collapse(id)
        return newest, count if newest == id or self.context.rules.counts_newest_call else 1

    def _collapse(self, id: int) -> int:
        """If a withdrawn message is an anchor, merge its copy into the newest call.

        Return the message that takes the place of `id`.
        """
        copy = self.calls.copy_of(id)
        calls = {} if copy is None else self.calls.close(copy[0])
        if not calls:
            return id
        newest, task_id = calls.popitem()
        if newest != id:
            self.scheduler.copy_key(id, newest, self.context.rate_ms)
            if self.attributes is not None:
                self.attributes.transfer(id, newest)
        if len(self.scheduler.key_of):
            self._left.append(id)  # the caller may still need the anchor's fairness key
            for other in calls:
                if other != id:
                    self.scheduler.release_message(other, self.context.rate_ms)
        self._merge(calls, FirstCall(newest, task_id))
        return newest

    def _merge(self, calls: Calls, winner: FirstCall) -> None:
        """Arrange for `calls` to receive the result of `winner`."""
        # A call that was published twice, or that is followed by its own retry, counts once.
        by_task = {task_id: id for id, task_id in calls.items()}
        ids = sorted(id for task_id, id in by_task.items() if task_id not in ("", winner.task_id))
        if not ids or not self.ends.is_on:
            return
        pending = self.ends.get_or_create(self.vhost, self.name)
        merged = pending.merge(ids, winner, self.context.now_ms) if winner.task_id else 0
        for id in ids[merged:]:
            self._schedule_finalization(id, Ending.DELETED, SUPERSEDED)

    def _dead_letter(self, id: int, priority: int, deliveries: int, reason: Reason) -> None:
        newest = self._collapse(id)
        is_own_count = newest == id or self.context.rules.counts_newest_call
        super()._dead_letter(newest, priority, deliveries if is_own_count else 0, reason)

    def _transfer(
        self, id: int, gone: Placement, reason: Reason, exchange: str, key: str | None
    ) -> None:
        super()._transfer(self._collapse(id), gone, reason, exchange, key)

    # --- operator requests ----------------------------------------------------------------

    def revoke(self, ids: Iterable[int], by: str = "") -> tuple[int, int]:
        return super().revoke(map(self._detach, ids), by)

    def mark_revoked(self, ids: Iterable[int]) -> tuple[int, int]:
        return super().mark_revoked(map(self._detach, ids))

    def remove_waiting(self, ids: Iterable[int], by: str = "") -> int:
        """Remove the listed messages. An anchor stands for its whole copy, as in a listing."""
        count = 0
        for id in ids:
            copy = self.calls.copy_of(id)
            if copy is not None and copy[1] == id:
                for other in [each for each in self.calls.copies.get(copy[0], ()) if each != id]:
                    self.calls.remove(copy[0], other)
                    self._schedule_finalization(other, Ending.DELETED, by)
            count += super().remove_waiting([self._detach(id)], by)
        return count

    def remove_calls(self, ids: Iterable[int]) -> list[int]:
        """Also remove the older calls of their copies, for which the listed ones would run."""
        wanted = dict.fromkeys(ids)
        for hash in dict.fromkeys(copy[0] for id in [*wanted] if (copy := self.calls.copy_of(id))):
            calls = list(self.calls.copies.get(hash, ()))
            newest = max((at for at, id in enumerate(calls) if id in wanted), default=0)
            wanted.update(dict.fromkeys(calls[:newest]))
        return super().remove_calls(map(self._detach, wanted))

    def purge_messages(self, ids: Iterable[int], by: str) -> None:
        """Remove the listed calls. The other calls of their copies may belong to other keys."""
        super().purge_messages(map(self._detach, ids), by)

    def _detach(self, id: int) -> int:
        """Turn a call into an ordinary waiting message, leaving the rest of its copy in place."""
        calls = self.calls
        if (copy := calls.copy_of(id)) is None:
            if calls.is_deferred(id) and self.is_waiting(id):  # it may be departing instead
                calls.forget(id)
            return id
        hash, anchor = copy
        if hash not in calls.copies:
            calls.close(hash)
            calls.forget(id)
            return id
        newest = next(reversed(calls.copies[hash]))
        counted = newest if self.context.rules.counts_newest_call else anchor
        placement, successor = self._placement_of(anchor), calls.remove(hash, id)
        rest = placement._replace(deliveries=0) if id == counted else placement
        if successor != anchor or rest != placement:
            self._replace(anchor, successor, rest)
        self._place(id, Placement(placement.priority, 0, self.context.now_ms))
        return id

    def wake(self, ids: Iterable[int]) -> int:
        count = 0
        # One at a time, because a parked message may join a copy that is also being woken.
        for id in dict.fromkeys(map(self._anchor_of, ids)):
            if (copy := self.calls.copy_of(id)) is not None:
                self.calls.deadlines.pop(copy[0])
            elif self.calls.is_deferred(id) and self.is_waiting(id):  # skip its quiet period too
                self.calls.end_deferral(id)
                self.calls.defer(id, 0, 0)
            count += super().wake([id])
        return count

    def move(self, ids: Iterable[int], exchange: str, key: str | None) -> int:
        return super().move([self._anchor_of(id) for id in ids], exchange, key)

    def _anchor_of(self, id: int) -> int:
        copy = self.calls.copy_of(id)
        return id if copy is None else copy[1]

    def schedule_finalization_of_waiting(self, ending: Ending, by: str) -> None:
        super().schedule_finalization_of_waiting(ending, by)
        joined = ReadyIds(array("Q", sorted(self.calls.joined)))
        cause = cause_at(self.context.now_ms, ending, by)
        self.ends.track_all_removed(self.vhost, self.name, joined, cause, self.context.rules)

    def clear(self, out: Collection[int]) -> int:
        calls, self.calls = self.calls, UniqueCalls()
        count = super().clear(out)
        self.calls = calls.after_purge(self._retained_ids())
        return count

    # --- joined calls as part of the queue's messages -------------------------------------

    def holds(self, id: int) -> bool:
        return id in self.calls.joined or super().holds(id)

    def waiting(self) -> Iterator[int]:
        yield from super().waiting()
        yield from self.calls.joined

    def waiting_between(self, low: int, high: int, found: list[array[int]]) -> None:
        super().waiting_between(low, high, found)
        if joined := [id for id in self.calls.joined if low <= id <= high]:
            found.append(array("Q", sorted(joined)))

    def count_waiting_between(self, low: int, high: int) -> int:
        joined = sum(low <= id <= high for id in self.calls.joined)
        return super().count_waiting_between(low, high) + joined

    def check(self) -> None:
        super().check()
        calls = self.calls
        calls.check()
        assert calls and not self._ended
        assert all(self._is_retained(id) for id, _ in calls.hashes)
        assert all(map(self._is_unfinished, calls.running.values()))
        assert not any(self.is_waiting(id) or id in self.checked_out for id in calls.joined)
        for hash, anchor in calls.anchors:
            due = self._placement_of(anchor).due_ms
            assert (due is None) <= (hash not in calls.running) <= (due != HELD_MS)
        for id, hash in calls.hashes:
            if id in self.checked_out and not self.ending_of(id):
                assert calls.running[hash] == id
