"""Time-ordered indexes that find the messages and queues that are due.

`DueTimes` keeps its entries in two orders:

    by id     (3, 900) (5, 400) (9, 400)        for lookup, removal and listing
    by due    (400, 5) (400, 9) (900, 3)        for finding due entries, ordered by (due, id)

Both orders are packed, so an entry takes 32 bytes in memory and in a checkpoint. A checkpoint
stores both, because copying a million entries is nearly free whereas sorting them takes a second.
"""

from array import array
from collections.abc import Callable, Iterator
from heapq import heappop, heappush
from itertools import chain

from broker.core.structures.sorted_ids import SortedPairs


class DueTimes:
    """Maps message ids to due times in Unix ms. Both are unsigned 64-bit integers."""

    __slots__ = ("_by_due", "_by_id")

    def __init__(self) -> None:
        self._by_id = SortedPairs()
        self._by_due = SortedPairs()

    def __len__(self) -> int:
        return len(self._by_id)

    def __contains__(self, id: int) -> bool:
        return self._by_id.second_of(id) is not None

    def __iter__(self) -> Iterator[int]:
        """Yield the ids, ascending. The mapping must not change during iteration."""
        for ids, _ in self._by_id.columns():
            yield from ids

    def add(self, id: int, due: int) -> None:
        """Set the due time of an id, replacing any previous time."""
        before = self._by_id.second_of(id)
        if before is not None:
            self._by_id.discard(id, before)
            self._by_due.discard(before, id)
        self._by_id.add(id, due)
        self._by_due.add(due, id)

    def remove(self, id: int) -> bool:
        """Remove an id. Return False if it was not present."""
        due = self._by_id.second_of(id)
        if due is None:
            return False
        self._by_id.discard(id, due)
        self._by_due.discard(due, id)
        return True

    def clear(self) -> None:
        self._by_id.clear()
        self._by_due.clear()

    def due_of(self, id: int) -> int | None:
        """Return the due time of an id, or None if it is not present."""
        return self._by_id.second_of(id)

    def next_due(self) -> int | None:
        """Return the earliest due time, or None if the mapping is empty."""
        return self._by_due.lowest[0] if len(self._by_due) else None

    def pop_due(self, now: int, limit: int) -> list[int]:
        """Remove and return up to `limit` ids that are due by `now`, ordered by (due, id)."""
        return [id for id, _ in self.take_due(now, limit)]

    def take_due(self, now: int, limit: int) -> list[tuple[int, int]]:
        """Remove due ids like `pop_due`, but return (id, due time) pairs."""
        if not len(self._by_due) or self._by_due.lowest[0] > now:
            return []
        dues, ids = self._by_due.pop_below(now, limit)
        for due, id in zip(dues, ids, strict=True):
            self._by_id.discard(id, due)
        return list(zip(ids.tolist(), dues.tolist(), strict=True))

    def between(self, low: int, high: int) -> array[int]:
        """Return a copy of the ids in [low, high], ascending."""
        return self._by_id.firsts_between(low, high)

    def count_between(self, low: int, high: int) -> int:
        """Return the number of ids in [low, high], without copying them."""
        return self._by_id.count_between(low, high)

    def after(self, id: int) -> Iterator[tuple[int, int]]:
        """Yield the (id, due time) pairs above `id`, ascending. The mapping must not change."""
        last = id + 1, -1
        while pairs := self._by_id.page(last, 64):
            yield from pairs
            last = pairs[-1]

    def count_due_between(self, low: int, high: int) -> int:
        """Return the number of ids whose due time is in [low, high]."""
        return self._by_due.count_between(low, high)

    def page(self, after: tuple[int, int] | None, limit: int) -> list[tuple[int, int]]:
        """Return the first `limit` (due, id) pairs that sort after `after`."""
        return self._by_due.page(after, limit)

    def packed(self) -> bytes:
        """Serialize the mapping as four columns of little-endian 64-bit integers.

        The columns are the sorted ids, their due times, the sorted due times and their ids.
        """
        return b"".join((*self._by_id.packed(), *self._by_due.packed()))

    def capture(self) -> Iterator[bytes]:
        """Return the pieces of `packed`, which are built lazily and ignore later changes."""
        return chain(*self._by_id.capture(), *self._by_due.capture())

    def check(self) -> None:
        """Assert the invariants that hold between two operations. This scans all entries."""
        self._by_id.check()
        self._by_due.check()
        assert sorted((due, id) for id, due in self._by_id) == list(self._by_due)
        assert len({id for id, _ in self._by_id}) == len(self._by_id)


def restore_due_times(packed: bytes) -> DueTimes:
    """Restore a mapping from the output of `DueTimes.packed`."""
    assert len(packed) % 32 == 0, f"{len(packed)} bytes are no calendar"
    view, quarter = memoryview(packed), len(packed) // 4
    parts = [view[at : at + quarter] for at in range(0, len(packed), quarter)] if packed else []
    times = DueTimes()
    if parts:
        times._by_id = SortedPairs(parts[0], parts[1])
        times._by_due = SortedPairs(parts[2], parts[3])
    return times


NEVER = (1 << 63) - 1
"""A timestamp that is later than any real time, used to mean "never"."""


class QueueTimers:
    """A heap of timers, used to find the queues that have scheduled or expiring messages due."""

    __slots__ = ("_heap", "_planned", "next")

    def __init__(self) -> None:
        self._heap: list[tuple[int, int]] = []
        self._planned: dict[int, int] = {}
        self.next = NEVER  #: nothing is due before this time

    def schedule(self, queue: int, due: int | None) -> None:
        """Set a queue's timer to fire at `due`.

        Do nothing if `due` is None or if the queue's timer already fires earlier.
        """
        if due is None:
            return
        known = self._planned.get(queue)
        if known is None or due < known:
            self._planned[queue] = due
            heappush(self._heap, (due, queue))
            self.next = min(self.next, due)

    def take(self, now: int) -> list[int]:
        """Remove and return the distinct queues whose timers are due by `now`.

        The caller must reschedule them with `schedule`.
        """
        heap, planned = self._heap, self._planned
        found: list[int] = []
        while heap and heap[0][0] <= now:
            due, queue = heappop(heap)
            if planned.get(queue) == due:
                del planned[queue]
                found.append(queue)
        self.next = heap[0][0] if heap else NEVER
        return found

    def earliest(self, due_of: Callable[[int], int | None]) -> int | None:
        """Return the earliest time at which any queue is due, or None if no queue has a timer.

        Outdated timers are corrected along the way. `due_of` must return a queue's actual next due
        time, or None.
        """
        heap, planned = self._heap, self._planned
        while heap:
            due, queue = heap[0]
            actual = due_of(queue)
            if planned.get(queue) == due:
                if actual == due:
                    break
                del planned[queue]
                heappop(heap)
                self.schedule(queue, actual)
            else:
                heappop(heap)
        self.next = heap[0][0] if heap else NEVER
        return self.next if heap else None

    def clear(self) -> None:
        self._heap.clear()
        self._planned.clear()
        self.next = NEVER

    def covers(self, queue: int, due: int | None) -> bool:
        """Return whether a queue's timer fires no later than `due`."""
        return due is None or self._planned.get(queue, NEVER) <= due
