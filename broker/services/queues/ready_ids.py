"""The ready messages of one priority, as a sorted id set with fast append and pop-first.

    ids       . . . . 7 9 12 15     packed, 8 bytes each; the ids before head are consumed
                      ^ head
    returned  3 5 11                packed and sorted: ids that were added out of order

The next message is the lowest id in either set. Ids increase over time, so a message that is
requeued or becomes due is ordered by its age, without moving any other message.

The split between `ids` and `returned` is an implementation detail: `packed` returns the same bytes
for the same ids. Removing an id from the middle of a long `ids` first moves all of `ids` into
`returned`, where removal is cheap.

A checkpoint reads `ids` in pieces while the queue stays in use, so the captured part of the
array never changes. The newest ids are copied instead, so that they can still be removed in place.
"""

from array import array
from bisect import bisect_left, bisect_right
from collections.abc import Iterator
from dataclasses import dataclass, field
from itertools import chain

from broker.core.structures.sorted_ids import SortedIds, pack_numbers, slice_numbers, unpack_numbers

_COMPACT_MIN = 1024  #: minimum number of consumed ids before the array is compacted
_MOVED_MAX = 4096  #: maximum number of ids shifted to close a gap


def _empty_ids() -> array[int]:
    return array("Q")


@dataclass(slots=True)
class ReadyIds:
    """A sorted set of the ids of ready messages."""

    ids: array[int] = field(default_factory=_empty_ids)
    """Ascending ids. A new message is appended, because its id exceeds all earlier ids."""
    head: int = 0
    returned: SortedIds | None = None  #: None when empty
    _captured: int = field(default=0, compare=False)  #: a checkpoint may read `ids[:_captured]`

    def __len__(self) -> int:
        new = len(self.ids) - self.head
        return new if self.returned is None else new + len(self.returned)

    def __iter__(self) -> Iterator[int]:
        """Yield the ids in no particular order."""
        if self.returned is not None:
            yield from self.returned
        for at in range(self.head, len(self.ids)):
            yield self.ids[at]

    def __contains__(self, id: int) -> bool:
        at = bisect_left(self.ids, id, self.head)
        if at < len(self.ids) and self.ids[at] == id:
            return True
        return self.returned is not None and id in self.returned

    @property
    def first(self) -> int:
        """The lowest id. The set must not be empty."""
        if self.returned is None:
            return self.ids[self.head]
        first = self.returned.first
        return first if self.head == len(self.ids) else min(first, self.ids[self.head])

    @property
    def last(self) -> int:
        """The highest id. The set must not be empty."""
        last = self.ids[-1] if self.head < len(self.ids) else 0
        return last if self.returned is None else max(last, self.returned.last)

    def put(self, id: int) -> None:
        """Add an id, which may be out of order but must not be in the set yet."""
        ids = self.ids
        if self.head == len(ids) or id > ids[-1]:
            ids.append(id)
            return
        if self.returned is None:
            self.returned = SortedIds()
        self.returned.add(id)

    def take(self) -> int:
        """Remove and return the lowest id. The set must not be empty."""
        returned, ids, head = self.returned, self.ids, self.head
        if returned is not None and (head == len(ids) or returned.first < ids[head]):
            id = returned.pop_first()
            if not len(returned):
                self.returned = None
            return id
        id = ids[head]
        head += 1
        if head == len(ids) or (head >= _COMPACT_MIN and head * 2 >= len(ids)):
            self.ids = ids[head:]  # amortized O(1): copies no more ids than were consumed
            head = self._captured = 0
        self.head = head
        return id

    def discard(self, id: int) -> bool:
        """Remove an id from any position. Return False if it is not in the set."""
        ids = self.ids
        at = bisect_left(ids, id, self.head)
        if at < len(ids) and ids[at] == id:
            if at == self.head:
                at += 1
                if at == len(ids) or (at >= _COMPACT_MIN and at * 2 >= len(ids)):
                    self.ids = ids[at:]
                    at = self._captured = 0
                self.head = at
                return True
            if len(ids) - at <= _MOVED_MAX and at >= self._captured:
                del self.ids[at]
                return True
            self._move_to_returned()
        returned = self.returned
        if returned is None or not returned.discard(id):
            return False
        if not len(returned):
            self.returned = None
        return True

    def between(self, low: int, high: int) -> array[int]:
        """Return a copy of the ids in [low, high], ascending."""
        ids = self.ids
        first = bisect_left(ids, low, self.head)
        new = ids[first : bisect_right(ids, high, first)]
        if self.returned is None:
            return new
        return _merged(self.returned.between(low, high), new)

    def count_between(self, low: int, high: int) -> int:
        """Return the number of ids in [low, high], without copying them."""
        first = bisect_left(self.ids, low, self.head)
        new = bisect_right(self.ids, high, first) - first
        return new if self.returned is None else new + self.returned.count_between(low, high)

    def after(self, id: int, limit: int) -> list[int]:
        """Return the first `limit` ids above `id`, ascending."""
        first = bisect_right(self.ids, id, self.head)
        found = self.ids[first : first + limit].tolist()
        if self.returned is not None:
            others = self.returned.at_least(id + 1)
            found += [other for other, _ in zip(others, range(limit), strict=False)]
            found.sort()
        return found[:limit]

    def packed(self) -> bytes:
        """Return the ids in order, 8 bytes each, little-endian."""
        return b"".join(self.capture())

    def capture(self) -> Iterator[bytes]:
        """Return the pieces of `packed`, which are built lazily and ignore later changes."""
        ids, end = self.ids, max(self.head, len(self.ids) - _MOVED_MAX)
        self._captured = max(self._captured, end)
        slices = chain(slice_numbers(ids, self.head, end), [ids[end:]])
        return _merge_slices(slices, iter(()) if self.returned is None else self.returned.capture())

    def _move_to_returned(self) -> None:
        """Move all of `ids` into `returned`.

        The ids above all returned ones are copied in bulk, and the others are inserted
        individually. If there are fewer returned ids than that, those are inserted instead.
        """
        ids, head, before = self.ids, self.head, self.returned
        self.ids, self.head, self._captured = _empty_ids(), 0, 0
        if before is not None and bisect_right(ids, before.last, head) - head <= len(before):
            before.extend(ids, head)
            return
        self.returned = SortedIds()
        self.returned.extend(ids, head)
        for id in before or ():
            self.returned.add(id)


def _merged(one: array[int], other: array[int]) -> array[int]:
    """Merge two sorted arrays of ids."""
    if not one or not other or one[-1] < other[0]:
        return one + other
    return other + one if other[-1] < one[0] else array("Q", sorted((*one, *other)))


def _merge_slices(ones: Iterator[array[int]], others: Iterator[array[int]]) -> Iterator[bytes]:
    """Merge two series of ascending slices of ids, and yield the result packed."""
    other = next(others, None)
    for one in ones:
        start = 0
        while other and start < len(one):
            last = min(one[-1], other[-1])
            end, count = bisect_right(one, last), bisect_right(other, last)
            yield pack_numbers([_merged(one[start:end], other[:count])])
            start, other = end, other[count:] or next(others, None)
        yield pack_numbers([one[start:]])
    if other:
        yield from (pack_numbers([each]) for each in chain([other], others))


def restore_ready_ids(packed: bytes) -> ReadyIds:
    """Restore a set from the output of `ReadyIds.packed`."""
    return ReadyIds(unpack_numbers(packed))
