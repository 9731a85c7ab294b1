"""Detects duplicate messages in a queue by their publisher-assigned deduplication ids."""

from dataclasses import dataclass, field
from typing import NamedTuple

import msgspec

from broker.core.shard.incremental_encoding import defer_pairs, defer_sorted, defer_times
from broker.core.structures.due_times import NEVER, DueTimes, restore_due_times
from broker.core.structures.sorted_ids import SortedPairs
from broker.services.queues.task_ids import TaskIds

_EXPIRED_PER_STEP_MAX = 1_000
"""Maximum number of expired deduplication ids that are removed per duplicate check.

Each check adds at most one id, so the cleanup always catches up.
"""


class FirstCall(NamedTuple):
    """The first task published with a deduplication id, which runs on behalf of its duplicates."""

    message: int
    task_id: str


@dataclass(slots=True)
class FirstCalls:
    """Maps the hash of each deduplication id to the first task that was published with that id.

    An entry takes 48 bytes if the task id is a UUID.
    """

    messages: SortedPairs = field(default_factory=SortedPairs)
    task_ids: TaskIds = field(default_factory=TaskIds)
    merged: DueTimes = field(default_factory=DueTimes)
    """The calls that were merged into an earlier call with the same deduplication id.

    Each is kept until the deduplication window ends, so that publishing it again does not count as
    another call.
    """

    def add(self, hash: int, first: FirstCall) -> None:
        self.messages.add(hash, first.message)
        self.task_ids.add(hash, first.task_id)

    def get(self, hash: int) -> FirstCall | None:
        message = self.messages.second_of(hash)
        return None if message is None else FirstCall(message, self.task_ids.get(hash))

    def remove(self, hash: int) -> None:
        self.messages.pop(hash)
        self.task_ids.remove(hash)


@dataclass(slots=True)
class DeduplicationIndex:
    """The hashes of the deduplication ids that a queue has seen."""

    times: DueTimes = field(default_factory=DueTimes)
    """Maps each hash to the end of its deduplication window."""
    firsts: FirstCalls = field(default_factory=FirstCalls)

    def __len__(self) -> int:
        return len(self.times)

    def is_duplicate(self, hash: int, now: int) -> bool:
        """Return whether this deduplication id was seen and its window is still open.

        As a side effect, remove a bounded number of expired ids.
        """
        forgotten = self.times.pop_due(now, _EXPIRED_PER_STEP_MAX)
        for old in forgotten if len(self.firsts.messages) else ():
            self.firsts.remove(old)
        self.firsts.merged.pop_due(now, _EXPIRED_PER_STEP_MAX)
        until = self.times.due_of(hash)
        return until is not None and until > now

    def remember(self, hash: int, now: int, window_ms: int, first: FirstCall | None = None) -> None:
        self.times.add(hash, min(now + window_ms, NEVER))
        if len(self.firsts.messages):
            self.firsts.remove(hash)
        if first is not None:
            self.firsts.add(hash, first)

    def shorten(self, hash: int, until: int) -> None:
        """End the window of a deduplication id at `until`, unless it ends earlier."""
        if (self.times.due_of(hash) or 0) > until:
            self.times.add(hash, until)

    def merge(self, hash: int, task_id: str, key: int, most: int) -> FirstCall | None:
        """Record a duplicate as merged, and return the first call with its deduplication id.

        Return None if the first call is unknown, or if the duplicate has the same task id as the
        first call or as a call that was already merged.

        Args:
            hash: The hash of the deduplication id.
            task_id: The duplicate's task id.
            key: The duplicate's task key.
            most: The maximum number of merged calls to track.
        """
        first, until = self.firsts.get(hash), self.times.due_of(hash)
        merged = self.firsts.merged
        if first is None or until is None or first.task_id == task_id:
            return None
        if merged.due_of(hash ^ key) == until:
            return None
        if len(merged) < most:
            merged.add(hash ^ key, until)
        return first


class FirstCallsState(msgspec.Struct, frozen=True, array_like=True):
    """The checkpoint state of `FirstCalls`."""

    pairs: list[tuple[bytes, bytes]]
    others: list[tuple[int, str]]
    merged: bytes


def first_calls_state(firsts: FirstCalls) -> FirstCallsState | None:
    if not len(firsts.messages) and not len(firsts.merged):
        return None
    ids = firsts.task_ids
    pairs = [defer_pairs(each) for each in (firsts.messages, ids.highs, ids.lows)]
    return FirstCallsState(pairs, defer_sorted(ids.others), defer_times(firsts.merged))


def restore_first_calls(state: FirstCallsState | None) -> FirstCalls:
    if state is None:
        return FirstCalls()
    messages, highs, lows = (SortedPairs(*each) for each in state.pairs)
    task_ids = TaskIds(highs, lows, dict(state.others))
    return FirstCalls(messages, task_ids, restore_due_times(state.merged))
