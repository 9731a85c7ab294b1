"""An append-only index for finding messages by task key, which is a hash of the task id."""

from __future__ import annotations

from array import array
from bisect import bisect_left
from collections.abc import Callable, Collection, Iterator
from itertools import chain

from broker.structures.sorted_ids import (
    NUMBERS_PER_SLICE,
    pack_numbers,
    slice_numbers,
    unpack_numbers,
)

STEP = 4096  #: entries examined per call of `compact`
_COMPACTION_MIN = 2 * STEP
_SEPARATE_SEARCH_MAX = 16  #: up to this many keys, separate searches are faster than a full scan


class TaskKeyLog:
    """A log of ascending message ids and their task keys (0 to 2^64 - 1)."""

    __slots__ = ("_going", "_ids", "_is_captured", "_kept", "_keys", "_read", "_room")

    def __init__(self) -> None:
        self._ids = array("Q")
        self._keys = bytearray()
        self._going = False  #: a compaction is in progress, which leaves a gap in the arrays
        self._kept = 0  #: number of entries before the gap
        self._read = 0  #: first entry after the gap
        self._room = _COMPACTION_MIN  #: length at which the next compaction starts
        self._is_captured = False  #: a checkpoint may be reading the arrays, so only append to them

    def __len__(self) -> int:
        return len(self._ids) - (self._read - self._kept)

    @property
    def needs_compaction(self) -> bool:
        """Whether the index has grown enough to need `compact`, or a compaction is unfinished."""
        return self._going or len(self._ids) >= self._room

    def append(self, id: int, key: int) -> None:
        """Add an id with its key. The id must exceed all earlier ids."""
        self._ids.append(id)
        self._keys += key.to_bytes(8, "little")

    def has_between(self, low: int, high: int) -> bool:
        """Return whether the index has an id in [low, high], even if its message is gone."""
        ids = self._ids
        for first, end in ((0, self._kept), (self._read, len(ids))):
            at = bisect_left(ids, low, first, end)
            if at < end and ids[at] <= high:
                return True
        return False

    def find(self, key: int) -> list[int]:
        """Return the message ids with this task key, ascending.

        The result may include messages that no longer exist.
        """
        sought = key.to_bytes(8, "little")
        found = self._search(sought, 0, self._kept)
        found += self._search(sought, self._read, len(self._ids))
        return found

    def find_any(self, keys: Collection[int]) -> list[int]:
        """Return the message ids with any of these task keys, ascending.

        The result may include messages that no longer exist.
        """
        wanted = set(keys)
        if len(wanted) <= _SEPARATE_SEARCH_MAX:
            return sorted(id for key in wanted for id in self.find(key))
        found: list[int] = []
        for low, high in ((0, self._kept), (self._read, len(self._ids))):
            here = unpack_numbers(memoryview(self._keys)[8 * low : 8 * high])
            found += [self._ids[low + at] for at, key in enumerate(here) if key in wanted]
        return found

    def compact(self, ids_between: Callable[[int, int], Collection[int]]) -> None:
        """Compact the next `STEP` entries, keeping those whose messages still exist.

        `ids_between(low, high)` must return the live ids in [low, high], in any order.
        """
        ids, keys, kept, read = self._ids, self._keys, self._kept, self._read
        end = min(read + STEP, len(ids))
        if read < end:
            alive = frozenset(ids_between(ids[read], ids[end - 1]))
            if len(alive) == end - read and kept == read:
                kept = end  # nothing to remove, which is common for a growing queue
            elif alive:
                ids, keys = self._unshare(len(ids))
                for at in range(read, end):
                    if ids[at] in alive:
                        ids[kept] = ids[at]
                        keys[8 * kept : 8 * kept + 8] = keys[8 * at : 8 * at + 8]
                        kept += 1
        if end < len(ids):
            self._going, self._kept, self._read = True, kept, end
            return
        if kept < len(ids):
            ids, keys = self._unshare(kept)
            del ids[kept:], keys[8 * kept :]
        self._going, self._kept, self._read = False, 0, 0
        self._room = max(_COMPACTION_MIN, 2 * kept)

    @property
    def packed_bytes(self) -> int:
        return 24 + 16 * len(self)

    def capture(self) -> Iterator[bytes]:
        """Serialize `_going`, `_kept`, `_room`, the ids and the keys as little-endian u64s.

        The pieces are built lazily and ignore later changes.
        """
        self._is_captured = True
        ids, keys, step = self._ids, self._keys, NUMBERS_PER_SLICE
        spans = (0, self._kept), (self._read, len(ids))
        return chain(
            [pack_numbers([array("Q", (int(self._going), self._kept, self._room))])],
            (pack_numbers([each]) for span in spans for each in slice_numbers(ids, *span)),
            (
                bytes(keys[8 * at : 8 * min(at + step, end)])
                for start, end in spans
                for at in range(start, end, step)
            ),
        )

    def _unshare(self, count: int) -> tuple[array[int], bytearray]:
        """Return the arrays for modification. If captured, copy their first `count` entries."""
        if self._is_captured:
            self._ids, self._keys = self._ids[:count], self._keys[: 8 * count]
            self._is_captured = False
        return self._ids, self._keys

    def _search(self, sought: bytes, low: int, high: int) -> list[int]:
        found: list[int] = []
        at, keys, end = 8 * low, self._keys, 8 * high
        while (at := keys.find(sought, at, end)) >= 0:
            if at & 7:
                at += 1  # an unaligned match spans two keys
            else:
                found.append(self._ids[at >> 3])
                at += 8
        return found


def restore_task_key_log(packed: bytes) -> TaskKeyLog:
    """Restore a log from the output of `TaskKeyLog.capture`."""
    assert len(packed) % 16 == 8, f"{len(packed)} bytes are no log of keys"
    view = memoryview(packed)
    going, kept, room = unpack_numbers(view[:24])
    half = 24 + (len(packed) - 24) // 2
    log = TaskKeyLog()
    log._ids = unpack_numbers(view[24:half])
    log._keys = bytearray(view[half:])
    log._kept = log._read = kept
    log._going, log._room = bool(going), room
    return log
