"""Tracks which messages of a queue belong to which unique ID.

The waiting calls of a unique ID form its *copy*. The copy's oldest message is its *anchor*, which
is the only one among the queue's ready or scheduled messages and thus holds the copy's position.
The other calls have *joined*. A call that waits for its caller's ETA is *deferred*, and is not part
of a copy yet.

Most copies have a single call, so those are stored in packed arrays, at 80 bytes each.
"""

from collections.abc import Iterable
from dataclasses import dataclass, field

import msgspec

from broker.core.shard.incremental_encoding import defer_pairs, defer_sorted
from broker.core.structures.sorted_ids import SortedPairs
from broker.services.queues.task_ids import TaskIds

Calls = dict[int, str]
"""The task IDs of a copy's calls by message ID, from the oldest call to the newest."""


@dataclass(slots=True)
class UniqueCalls:
    """The unique tasks of one queue. A unique ID is represented by its hash."""

    hashes: SortedPairs = field(default_factory=SortedPairs)
    """Message ID -> hash, for each unique task in the queue that is not in `joined`."""
    task_ids: TaskIds = field(default_factory=TaskIds)  #: of the messages in `hashes`
    anchors: SortedPairs = field(default_factory=SortedPairs)  #: hash -> anchor
    deadlines: SortedPairs = field(default_factory=SortedPairs)
    """Hash -> the latest time to which further calls can postpone a debounced copy."""
    copies: dict[int, Calls] = field(default_factory=dict)  #: by hash, if there are several calls
    joined: dict[int, int] = field(default_factory=dict)  #: message ID -> hash
    running: dict[int, int] = field(default_factory=dict)
    """Hash -> the message that is in flight, or that was lost and is not finalized yet."""
    times: SortedPairs = field(default_factory=SortedPairs)
    """Message ID -> twice the time of the original call, plus 1 for a repeat.

    A repeat is a call that was retried, requeued, redriven or moved. A deferred call becomes one
    when it is due, because newer calls may have been delivered meanwhile.
    """
    deferred: SortedPairs = field(default_factory=SortedPairs)  #: message ID -> `quiet_ms`
    deferred_limits: SortedPairs = field(default_factory=SortedPairs)
    """Message ID -> `at_latest_ms`, for the deferred calls that are debounced."""

    def __bool__(self) -> bool:
        return bool(len(self.hashes))

    def track(self, id: int, hash: int, task_id: str) -> None:
        """Record that a message is a unique task."""
        self.hashes.add(id, hash)
        if task_id:
            self.task_ids.add(id, task_id)

    def forget(self, id: int) -> None:
        """Stop treating a message as a unique task. It must not be part of a copy."""
        self._untrack(id)
        self.times.pop(id)
        self.end_deferral(id)

    def defer(self, id: int, quiet_ms: int, at_latest_ms: int) -> None:
        self.deferred.add(id, quiet_ms)
        if quiet_ms:
            self.deferred_limits.add(id, at_latest_ms)

    def is_deferred(self, id: int) -> bool:
        return self.deferred.second_of(id) is not None

    def end_deferral(self, id: int) -> tuple[int, int]:
        """Stop deferring a call, and return its `quiet_ms` and `at_latest_ms`."""
        return self.deferred.pop(id) or 0, self.deferred_limits.pop(id) or 0

    def _untrack(self, id: int) -> None:
        if self.hashes.pop(id) is not None:
            self.task_ids.remove(id)

    def copy_of(self, id: int) -> tuple[int, int] | None:
        """Return (hash, anchor) of the copy that a message is part of, or None."""
        hash = self.joined.get(id)
        if hash is None:
            hash = self.hashes.second_of(id)
        anchor = None if hash is None else self.anchors.second_of(hash)
        if hash is None or anchor is None or (anchor != id and id not in self.joined):
            return None
        return hash, anchor

    def record_time(self, id: int, called_ms: int, *, is_repeat: bool) -> None:
        if called_ms:
            self.times.add(id, called_ms << 1 | is_repeat)

    def record_requeue(self, id: int, hash: int) -> None:
        """Record that the call in flight is waiting again, which makes it a repeat."""
        del self.running[hash]
        self.mark_as_repeat(id)

    def is_repeat(self, id: int) -> bool:
        return bool((self.times.second_of(id) or 0) & 1)

    def mark_as_repeat(self, id: int) -> None:
        self.record_time(id, (self.times.pop(id) or 0) >> 1, is_repeat=True)

    def is_newer(self, id: int, hash: int, anchor: int, *, id_shows_age: bool) -> bool:
        """Return whether a repeat or a deferred call is more recent than a copy's newest call."""
        newest = next(reversed(self.copies.get(hash) or (anchor,)))
        newest_ms, is_repeat = divmod(self.times.second_of(newest) or 0, 2)
        called_ms = (self.times.second_of(id) or 0) >> 1
        if is_repeat:
            return (called_ms, id) > (newest_ms, newest)
        return id_shows_age and id > newest

    def join(self, hash: int, id: int, *, is_newest: bool) -> int:
        """Add a tracked message to an existing copy, and return the copy's anchor."""
        anchor = self.anchors.second_of(hash)
        assert anchor is not None
        calls = self.copies.get(hash) or {anchor: self.task_ids.get(anchor)}
        if is_newest:
            calls[id] = self.task_ids.get(id)
        else:
            calls = {id: self.task_ids.get(id), **calls}
        self.copies[hash] = calls
        if id < anchor:
            self.anchors.discard(hash, anchor)
            self.anchors.add(hash, id)
            id, anchor = anchor, id
        self._untrack(id)
        self.joined[id] = hash
        return anchor

    def remove(self, hash: int, id: int) -> int:
        """Remove and forget one of several calls of a copy, and return the copy's anchor."""
        calls = self.copies[hash]
        del calls[id]
        self.forget(id)
        if self.joined.pop(id, None) is None:
            self.anchors.discard(hash, id)
            oldest = min(calls)
            del self.joined[oldest]
            self.track(oldest, hash, calls[oldest])
            self.anchors.add(hash, oldest)
        if len(calls) == 1:
            del self.copies[hash]
        anchor = self.anchors.second_of(hash)
        assert anchor is not None
        return anchor

    def close(self, hash: int) -> Calls:
        """Dissolve a copy, and return its calls if it had several, otherwise an empty dict.

        Only the newest call remains tracked.
        """
        anchor = self.anchors.pop(hash)
        assert anchor is not None
        self.deadlines.pop(hash)
        calls = self.copies.pop(hash, {})
        if calls:
            newest = next(reversed(calls))
            for id in calls:
                self.joined.pop(id, None)
                if id != newest:
                    self.times.pop(id)
            self._untrack(anchor)
            self.track(newest, hash, calls[newest])
        return calls

    def after_purge(self, remaining: Iterable[int]) -> UniqueCalls:
        """Return the state without any copy, given the messages that remain in the queue."""
        left = UniqueCalls()
        for id in sorted(set(remaining)):
            if (hash := self.hashes.second_of(id)) is not None:
                left.track(id, hash, self.task_ids.get(id))
                if (time := self.times.second_of(id)) is not None:
                    left.times.add(id, time)
                if (quiet_ms := self.deferred.second_of(id)) is not None:
                    left.defer(id, quiet_ms, self.deferred_limits.second_of(id) or 0)
                if self.running.get(hash) == id:
                    left.running[hash] = id
        return left

    def check(self) -> None:
        """Assert the invariants that hold between two entries."""
        hashes, anchors = dict(self.hashes), dict(self.anchors)
        assert len(hashes) == len(self.hashes) and len(anchors) == len(self.anchors)
        assert all(hashes[id] == hash for hash, id in (*anchors.items(), *self.running.items()))
        assert all(hash in anchors for hash, _ in self.deadlines)
        assert all(len(calls) > 1 and min(calls) == anchors[h] for h, calls in self.copies.items())
        assert self.joined == _joined(self.copies)
        assert all(id in hashes or id in self.joined for id, _ in self.times)
        assert all(id in hashes and self.copy_of(id) is None for id, _ in self.deferred)
        assert not self.joined.keys() & hashes.keys()
        assert len(self.task_ids) == sum(bool(self.task_ids.get(id)) for id in hashes)


class UniqueCallsState(msgspec.Struct, frozen=True, array_like=True):
    """The checkpoint state of `UniqueCalls`."""

    pairs: list[tuple[bytes, bytes]]
    """Hashes, anchors, deadlines, the halves of the task IDs, the times and the deferred calls.

    Trailing items that are unused are omitted, so that the state is identical on replicas that
    predate them.
    """
    other_task_ids: list[tuple[int, str]]
    copies: dict[int, Calls]  #: in insertion order, which is the same on all replicas
    running: list[tuple[int, int]]


def unique_calls_state(calls: UniqueCalls) -> UniqueCallsState:
    ids, times = calls.task_ids, [calls.times] if len(calls.times) else []
    if len(calls.deferred):
        times = [calls.times, calls.deferred, calls.deferred_limits]
    return UniqueCallsState(
        [
            defer_pairs(each)
            for each in (
                calls.hashes,
                calls.anchors,
                calls.deadlines,
                ids.highs,
                ids.lows,
                *times,
            )
        ],
        defer_sorted(ids.others),
        {hash: dict(each) for hash, each in calls.copies.items()},
        sorted(calls.running.items()),
    )


def restore_unique_calls(state: UniqueCallsState) -> UniqueCalls:
    hashes, anchors, deadlines, highs, lows, *times = (SortedPairs(*each) for each in state.pairs)
    task_ids = TaskIds(highs, lows, dict(state.other_task_ids))
    return UniqueCalls(
        hashes,
        task_ids,
        anchors,
        deadlines,
        state.copies,
        _joined(state.copies),
        dict(state.running),
        *times,
    )


def _joined(copies: dict[int, Calls]) -> dict[int, int]:
    return {id: hash for hash, calls in copies.items() for id in sorted(calls)[1:]}
