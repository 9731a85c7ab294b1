"""Tracks the tasks that will not run but still need a final state.

Their messages are kept outside the queue's delivery order. A *removed* task is one that expired or
was dropped, purged, deleted, revoked, or merged into another call by deduplication. It passes
through these fields of `PendingFinalizations`:

1. `unsorted`: The task has not been classified yet. `EndsSort` records it in the history, and
   discards it unless its result may be awaited.
2. `following`: A merged call waits here until `EndsWake`. Other tasks skip this step.
3. `waiting`: The task waits for a worker. `EndsForget` discards it if none can come.
4. `out`: The task is in flight to a worker, whose acknowledgement removes it. A merged call that
   has no result yet is requeued and returns to `following`.

A *marked* task is one that was lost, exceeded the delivery limit, or was revoked without being
removed (see `Queue.revoke_members`). It waits in `marked` for a worker, which records it.

The state machine has no access to message bodies, so the shard leader reads and classifies them;
see `leader.py`. The state is keyed by queue name, so that a redeclared queue finalizes the tasks of
its deleted predecessor.
"""

from array import array
from collections.abc import Collection, Iterable, Iterator
from dataclasses import dataclass, field
from itertools import chain, islice, zip_longest
from typing import Any, Final, NamedTuple

import msgspec

from broker.core.shard.incremental_encoding import defer_binary
from broker.core.shard.rules import Rules
from broker.core.structures.indexed_by_id import IndexedById
from broker.core.structures.sorted_ids import SortedIds
from broker.services.queues.deduplication import FirstCall
from broker.services.queues.message_attributes import ParkedMessage
from broker.services.queues.ready_ids import ReadyIds, restore_ready_ids
from broker.services.queues.task_keys import TaskKeyLog
from broker.wire.queues import DEAD_LETTER, Ending

UNSORTED_MAX: Final = 5_000_000
"""Maximum number of removed messages per queue that the leader has not classified yet.

Further tasks are neither finalized nor recorded in the history. See `Rules.keeps_all_removed`.
"""
WAITING_MAX: Final = 1_000_000
"""Maximum number of removed tasks per queue that wait for a worker. Further tasks are only recorded
in the history. See `Rules.keeps_all_removed`.
"""
MERGED_MAX: Final = 100_000
"""Maximum number of deduplicated (merged) calls per queue that are waiting for a final state.

Further calls are neither finalized nor recorded in the history.
"""
IN_FLIGHT_MAX: Final = 100
"""Maximum number of removed tasks per queue that workers are finalizing at the same time.

This bounds how long finalization can delay a newly published task.
"""
OVERTAKING_MAX: Final = 50
"""Maximum number of removed tasks that may be delivered ahead of ready messages.

The allowance is renewed at most once per `OVERTAKING_MS`, and only when a ready message can be
delivered.
"""
OVERTAKING_MS: Final = 1000
GROUPS_MAX: Final = 64
"""Maximum number of distinct removal causes in an `IdsByCause`.

Beyond this limit, new causes do not record which user removed the tasks.
"""
OWN_GROUP_MIN: Final = 2000
"""Minimum size of a merge whose calls form their own group instead of being inserted singly."""
PRUNED_PER_ENTRY_MAX: Final = 16
"""Maximum number of queues that are checked per log entry for empty finalization state."""
HOUR_MS: Final = 3_600_000
BACKOFF_MS: Final = (250, 500, 1000, 2000, 4000, 8000)
"""Successive delays before a worker checks again for the result of a merged call."""


class RemovalCause(NamedTuple):
    """Why, by whom and roughly when messages were removed from a queue."""

    ending: int
    by: str = ""  #: the user who removed the messages, or `DEAD_LETTER`
    until_ms: int = 0  #: end of the hour in which the messages were removed


class MarkedMessage(NamedTuple):
    """A lost, undeliverable or revoked task that is waiting for a worker to finalize it."""

    ending: int
    priority: int
    deliveries: int
    at_ms: int
    released_by: int = 0  #: session that last failed to finalize the task; the next worker is tried


class InFlightRemoval(NamedTuple):
    """A removed task that is in flight to a worker."""

    cause: RemovalCause
    parked: ParkedMessage | None  #: if set, the message is parked again afterward


@dataclass(slots=True)
class IdsByCause:
    """Message ids grouped by removal cause, at 8 bytes per id. No group is empty."""

    groups: list[tuple[RemovalCause, ReadyIds]] = field(default_factory=list)

    def __len__(self) -> int:
        return sum(len(ids) for _, ids in self.groups)

    def __bool__(self) -> bool:
        return bool(self.groups)

    def __iter__(self) -> Iterator[int]:
        for _, ids in self.groups:
            yield from ids

    def add(self, id: int, cause: RemovalCause) -> None:
        for other, ids in self.groups:
            if other == cause:
                ids.put(id)
                return
        if cause.by not in ("", DEAD_LETTER) and len(self.groups) >= GROUPS_MAX:
            self.add(id, cause._replace(by=""))
        else:
            self.groups.append((cause, ReadyIds(array("Q", (id,)))))

    def cause_of(self, id: int) -> RemovalCause | None:
        return next((cause for cause, ids in self.groups if id in ids), None)

    def remove(self, id: int) -> RemovalCause | None:
        """Remove an id and return its cause, or None if the id is not present."""
        for at, (cause, ids) in enumerate(self.groups):
            if ids.discard(id):
                if not ids:
                    del self.groups[at]
                return cause
        return None

    def smallest(self) -> tuple[RemovalCause, ReadyIds]:
        """Return the smallest group, so that one expired task does not wait behind a large purge.

        Callers alternate this with `oldest`. Otherwise a steady trickle of removed tasks, which
        always forms the smallest group, would starve the other groups.
        """
        return min(self.groups, key=lambda group: len(group[1]))

    def oldest(self) -> tuple[RemovalCause, ReadyIds]:
        """Return the group with the oldest message."""
        return min(self.groups, key=lambda group: group[1].first)

    def next_batch(self, size: int) -> list[tuple[int, RemovalCause]]:
        """Return up to `size` (id, cause) pairs, alternating between the oldest and smallest group.

        The oldest message comes first, so every message is reached eventually.
        """
        oldest, smallest = self.oldest(), self.smallest()
        groups = [oldest] if oldest is smallest else [oldest, smallest]
        columns = [[(id, cause) for id in ids.after(-1, size)] for cause, ids in groups]
        return list(islice(filter(None, chain.from_iterable(zip_longest(*columns))), size))


@dataclass(slots=True)
class PendingFinalizations:
    """The tasks of one queue that are pending finalization."""

    unsorted: IdsByCause = field(default_factory=IdsByCause)
    waiting: IdsByCause = field(default_factory=IdsByCause)
    #: message id of a merged call -> earliest time to check for its result
    following: IndexedById[int] = field(default_factory=IndexedById)
    out: dict[int, InFlightRemoval] = field(default_factory=dict)
    marked: IndexedById[MarkedMessage] = field(default_factory=IndexedById)  #: in delivery order
    merged: dict[int, FirstCall] = field(default_factory=dict)  #: merged calls in any state
    #: nonzero delivery counts of removed tasks
    counts: dict[int, int] = field(default_factory=dict)
    overtaking: int = OVERTAKING_MAX  #: remaining allowance for overtaking ready messages
    renewed_ms: int = 0  #: when `overtaking` was last reset
    had_workers: bool = field(default=False, compare=False)
    """Whether workers consumed from the queue before it was deleted.

    This only informs the leader's proposals, so it is not part of a checkpoint.
    """

    def __len__(self) -> int:
        """Return the number of pending tasks that are not in flight."""
        return len(self.unsorted) + len(self.waiting) + len(self.following) + len(self.marked)

    def __bool__(self) -> bool:
        return bool(self.unsorted or self.waiting or self.following or self.out or self.marked)

    def classify(self, id: int, *, is_awaited: bool, has_room: bool) -> bool:
        """Keep a newly removed task for finalization by a worker, or discard it.

        Return False if the message is not waiting to be classified.
        """
        cause = self.unsorted.remove(id)
        if cause is None:
            return False
        if is_awaited and cause.ending == Ending.MERGED:
            self.following[id] = 0
        elif is_awaited and has_room:
            self.waiting.add(id, cause)
        else:
            self.forget(id)
        return True

    def merge(self, ids: list[int], winner: FirstCall, now_ms: int) -> int:
        """Merge calls, given in ascending order, into `winner`. Return how many fit the limit."""
        ids, cause = ids[: MERGED_MAX - len(self.merged)], cause_at(now_ms, Ending.MERGED)
        self.merged.update(dict.fromkeys(ids, winner))
        if len(ids) >= OWN_GROUP_MIN:
            self.unsorted.groups.append((cause, ReadyIds(array("Q", ids))))
        else:
            for id in ids:
                self.unsorted.add(id, cause)
        return len(ids)

    def record_release(self, id: int, session: int) -> None:
        """Record that a session returned a marked task without finalizing it.

        The next delivery then tries another worker.
        """
        if (marked := self.marked.get(id)) is not None:
            self.marked[id] = marked._replace(released_by=session)

    def wake(self, id: int, now_ms: int) -> None:
        """Queue a merged call for a worker, which will check whether the result is available."""
        if self.following.pop(id, None) is not None:
            self.waiting.add(id, cause_at(now_ms, Ending.MERGED))

    def postpone(self, id: int, now_ms: int) -> None:
        """Postpone a merged call, with backoff, because a worker found no result for it."""
        self.following[id] = now_ms + BACKOFF_MS[min(self.counts[id], len(BACKOFF_MS)) - 1]

    def cancel(self, id: int) -> None:
        """Cancel the finalization of a parked message, because its task will run after all."""
        if self.unsorted.remove(id) or self.waiting.remove(id):
            self.forget(id)

    def dismiss(self, ids: Iterable[int], removed: Collection[int]) -> list[int]:
        """Stop tracking tasks, and the calls that were merged into them or into `removed` messages.

        Return all that were tracked and not in flight.
        """
        dismissed = [id for id in ids if self._untrack(id)]
        winners = {*dismissed, *removed}
        while winners:  # a merged call may have had calls merged into it
            merged = [id for id, first in self.merged.items() if first.message in winners]
            dismissed += (merged := [id for id in merged if self._untrack(id)])
            winners = set(merged)
        return dismissed

    def _untrack(self, id: int) -> bool:
        was_marked = self.marked.pop(id, None) is not None
        was_following = self.following.pop(id, None) is not None
        if not (was_marked or was_following or self.unsorted.remove(id) or self.waiting.remove(id)):
            return False
        self.forget(id)
        return True

    def forget(self, id: int) -> None:
        """Delete the remaining bookkeeping for a message that is no longer pending."""
        self.merged.pop(id, None)
        self.counts.pop(id, None)

    def discard_before(self, before_ms: int, *, has_queue: bool) -> None:
        """Discard the tasks that have been waiting for a worker since `before_ms` or earlier."""
        old = [ids for cause, ids in self.waiting.groups if cause.until_ms <= before_ms]
        self.waiting.groups = [each for each in self.waiting.groups if each[0].until_ms > before_ms]
        for id in [id for id in (*self.merged, *self.counts) if any(id in ids for ids in old)]:
            self.forget(id)
        if not has_queue:
            kept = (item for item in self.marked.items() if item[1].at_ms > before_ms)
            self.marked = IndexedById(kept)

    def oldest_ms(self, *, has_queue: bool) -> int | None:
        """Return the earliest `before_ms` for which `discard_before` would discard a task.

        Return None if no task can be discarded.
        """
        times = [cause.until_ms for cause, _ in self.waiting.groups]
        if self.marked and not has_queue:
            times.append(next(iter(self.marked.values())).at_ms)
        return min(times, default=None)

    def ending_of(self, id: int) -> tuple[int, str] | None:
        """Return why a message was removed, as (`Ending`, detail), or None if it is not pending."""
        if (first := self.merged.get(id)) is not None:
            return int(Ending.MERGED), first.task_id
        out = self.out.get(id)
        cause = out.cause if out else self.unsorted.cause_of(id) or self.waiting.cause_of(id)
        return None if cause is None else (cause.ending, cause.by)

    # --- pending messages that are not in flight ------------------------------------------

    def messages(self) -> Iterator[int]:
        for ids in (self.unsorted, self.waiting, self.following, self.marked):
            yield from ids

    def between(self, low: int, high: int, found: list[array[int]]) -> None:
        """Append the ids in [low, high] to `found`, as sorted arrays."""
        found.extend(part for ids in self._id_sets() if (part := ids.between(low, high)))

    def count_between(self, low: int, high: int) -> int:
        return sum(ids.count_between(low, high) for ids in self._id_sets())

    def _id_sets(self) -> list[ReadyIds | SortedIds]:
        groups = (*self.unsorted.groups, *self.waiting.groups)
        return [*(ids for _, ids in groups), self.following.ids, self.marked.ids]

    def check(self) -> None:
        """Assert the invariants that hold between two entries."""
        ids = [*self.messages(), *self.out]
        assert len(ids) == len(set(ids))
        assert all(each for _, each in (*self.unsorted.groups, *self.waiting.groups))
        assert all(list(each.ids) == sorted(each) for each in (self.following, self.marked))
        assert self.following.keys() <= self.merged.keys()
        assert set(ids) >= {*self.merged, *self.counts}


def cause_at(now_ms: int, ending: int, by: str = "") -> RemovalCause:
    """Return the `RemovalCause` for a removal at `now_ms`."""
    return RemovalCause(int(ending), by, now_ms - now_ms % HOUR_MS + HOUR_MS)


@dataclass(slots=True)
class ShardFinalizations:
    """The pending finalizations of a shard. All of its queues share this object."""

    keys: TaskKeyLog = field(
        default_factory=TaskKeyLog
    )  #: only a message with a task key can be a task
    is_on: bool = False  #: whether the shard has enabled finalization with `EndsBegin`
    by_name: dict[tuple[str, str], PendingFinalizations] = field(default_factory=dict)
    """Keyed by (virtual host, queue name). Empty values are discarded within a few log entries."""

    def get_or_create(self, vhost: str, name: str) -> PendingFinalizations:
        found = self.by_name.get((vhost, name))
        if found is None:
            found = self.by_name[vhost, name] = PendingFinalizations()
        return found

    def track_removed(
        self, vhost: str, name: str, id: int, cause: RemovalCause, rules: Rules
    ) -> None:
        """Track a removed message for finalization, if it may be a task."""
        if self.is_on and self.keys.has_between(id, id):
            unsorted = self.get_or_create(vhost, name).unsorted
            if rules.keeps_all_removed or len(unsorted) < UNSORTED_MAX:
                unsorted.add(id, cause)

    def track_all_removed(
        self, vhost: str, name: str, ids: ReadyIds, cause: RemovalCause, rules: Rules
    ) -> None:
        """Track a set of removed messages for finalization. The set is not copied."""
        if self.is_on and ids and self.keys.has_between(ids.first, 1 << 64):
            unsorted = self.get_or_create(vhost, name).unsorted
            if rules.keeps_all_removed or len(unsorted) < UNSORTED_MAX:
                unsorted.groups.append((cause, ids))

    def prune_empty(self) -> None:
        """Discard the state of queues that have nothing left to finalize.

        Each call checks only a few queues, and the next call continues with the following queues.
        """
        for name in list(islice(self.by_name, PRUNED_PER_ENTRY_MAX)):
            if pending := self.by_name.pop(name):
                self.by_name[name] = pending


# --- checkpoints --------------------------------------------------------------------------


class PendingFinalizationsState(msgspec.Struct, frozen=True, array_like=True):
    """The checkpoint state of `PendingFinalizations`.

    The dicts are saved in insertion order, which is the same on all replicas.
    """

    vhost: str
    name: str
    unsorted: list[tuple[RemovalCause, bytes]]
    waiting: list[tuple[RemovalCause, bytes]]
    following: dict[int, int]
    out: dict[int, InFlightRemoval]
    marked: dict[int, MarkedMessage]
    merged: dict[int, FirstCall]
    counts: dict[int, int]
    overtaking: int
    renewed_ms: int


class ShardFinalizationsState(msgspec.Struct, frozen=True, array_like=True):
    """The checkpoint state of `ShardFinalizations`, without the task keys."""

    is_on: bool = False
    queues: list[PendingFinalizationsState] = []


_decoder = msgspec.msgpack.Decoder(ShardFinalizationsState)


def finalizations_state(ends: ShardFinalizations) -> ShardFinalizationsState:
    queues = [
        PendingFinalizationsState(
            vhost, name, _packed(each.unsorted), _packed(each.waiting), **_copied_fields(each)
        )
        for (vhost, name), each in ends.by_name.items()
    ]
    return ShardFinalizationsState(ends.is_on, queues)


def restore_finalizations(saved: msgspec.Raw, keys: TaskKeyLog) -> ShardFinalizations:
    state = _decoder.decode(saved)
    by_name = {
        (each.vhost, each.name): PendingFinalizations(
            _unpacked(each.unsorted), _unpacked(each.waiting), **_copied_fields(each)
        )
        for each in state.queues
    }
    return ShardFinalizations(keys, state.is_on, by_name)


def _copied_fields(pending: PendingFinalizations | PendingFinalizationsState) -> dict[str, Any]:
    """Return the fields that are copied to and from a checkpoint."""
    names = ("following", "out", "marked", "merged", "counts", "overtaking", "renewed_ms")
    fields = {name: getattr(pending, name) for name in names}
    if isinstance(pending, PendingFinalizationsState):
        fields |= {name: IndexedById(fields[name].items()) for name in ("following", "marked")}
    return fields


def _packed(groups: IdsByCause) -> list[tuple[RemovalCause, bytes]]:
    return [(cause, defer_binary(ids.capture(), 8 * len(ids))) for cause, ids in groups.groups]


def _unpacked(groups: list[tuple[RemovalCause, bytes]]) -> IdsByCause:
    return IdsByCause([(cause, restore_ready_ids(packed)) for cause, packed in groups])
