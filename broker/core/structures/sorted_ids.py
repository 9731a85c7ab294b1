"""Chunked sorted sets. Integer sets are packed at 8 bytes per value, without Python objects.

    SortedKeys    [ a c d ] [ e g ] [ k .. ]           one list per chunk, 8 extra bytes per key
    SortedIds     [ 3 5 9 ] [ 12 13 ] [ 20 .. ]        one array per chunk
    SortedPairs   pairs in lexicographic order         two arrays per chunk
    lasts         [   9         13       ..   ]        each chunk's last value, for binary search

A million entries fill about a thousand chunks, so adding or removing an entry moves only a few
kilobytes. If values are only appended, as message ids are, the chunks fill up completely.

The chunk layout is an implementation detail: `packed` returns the same bytes for the same entries,
regardless of insertion order.

A checkpoint reads the chunks while the set stays in use, so a captured chunk is copied before its
first change.
"""

import sys
from array import array
from bisect import bisect_left, bisect_right
from collections.abc import Iterable, Iterator
from itertools import filterfalse
from typing import Any

CHUNK = 1024  #: maximum entries per chunk; a chunk less than a quarter full may be merged
_SPARSE = CHUNK // 4
_JOINT_MAX = CHUNK // 2

Pair = tuple[int, int]

NUMBERS_PER_SLICE = 32_768


def unpack_numbers(packed: bytes | memoryview) -> array[int]:
    """Decode bytes as an array of little-endian unsigned 64-bit integers."""
    numbers = array("Q")
    numbers.frombytes(packed)
    if sys.byteorder == "big":
        numbers.byteswap()
    return numbers


def pack_numbers(arrays: Iterable[array[int]]) -> bytes:
    """Concatenate arrays as little-endian 64-bit integers, copying the data only once."""
    if sys.byteorder == "big":
        arrays = [each[:] for each in arrays]
        for each in arrays:
            each.byteswap()
    return b"".join(arrays)


def slice_numbers(numbers: array[int], start: int, end: int) -> Iterator[array[int]]:
    """Lazily yield `numbers[start:end]` in slices of at most `NUMBERS_PER_SLICE`."""
    for at in range(start, end, NUMBERS_PER_SLICE):
        yield numbers[at : min(at + NUMBERS_PER_SLICE, end)]


class SortedKeys[Key: "tuple[str, ...] | str | int"]:
    """A sorted set of keys that can be paginated while keys are added and removed."""

    __slots__ = ("_captured", "_chunks", "_lasts", "_length")

    def __init__(self, keys: Iterable[Key] = ()) -> None:
        self._fill(sorted(keys))

    def _fill(self, keys: Any) -> None:
        """Split a sorted list or array into chunks of the same type."""
        self._length = len(keys)
        self._captured: set[int] | None = None  #: the `id` of each chunk that must not change
        self._chunks = [keys[at : at + CHUNK] for at in range(0, len(keys), CHUNK)]
        self._lasts = keys[:0]
        self._lasts.extend(chunk[-1] for chunk in self._chunks)

    def __len__(self) -> int:
        return self._length

    def __contains__(self, key: Key) -> bool:
        at = bisect_left(self._lasts, key)
        if at == len(self._lasts):
            return False
        chunk = self._chunks[at]
        return bool(chunk[bisect_left(chunk, key)] == key)

    def __iter__(self) -> Iterator[Key]:
        """Yield the keys, ascending. The set must not change during iteration."""
        for chunk in self._chunks:
            yield from chunk

    @property
    def first(self) -> Key:
        """The lowest key. The set must not be empty."""
        key: Key = self._chunks[0][0]
        return key

    def add(self, key: Key) -> bool:
        """Add a key. Return False if it was already present."""
        lasts, chunks = self._lasts, self._chunks
        at = bisect_left(lasts, key)
        if at == len(lasts):
            if chunks and len(chunks[-1]) < CHUNK:
                if self._captured:
                    self._unshare(-1)
                chunks[-1].append(key)
                lasts[-1] = key
            else:
                chunks.append(lasts[:0])
                chunks[-1].append(key)
                lasts.append(key)
        else:
            chunk = self._unshare(at) if self._captured else chunks[at]
            place = bisect_left(chunk, key)
            if chunk[place] == key:
                return False
            chunk.insert(place, key)
            if len(chunk) > CHUNK:
                half = len(chunk) // 2
                chunks.insert(at + 1, chunk[half:])
                lasts.insert(at, chunk[half - 1])
                del chunk[half:]
        self._length += 1
        return True

    def discard(self, key: Key) -> bool:
        """Remove a key. Return False if it was not present."""
        at = bisect_left(self._lasts, key)
        if at == len(self._lasts):
            return False
        chunk = self._unshare(at) if self._captured else self._chunks[at]
        place = bisect_left(chunk, key)
        if chunk[place] != key:
            return False
        del chunk[place]
        self._length -= 1
        self._rebalance_chunk(at)
        return True

    def at_least(self, low: Key) -> Iterator[Key]:
        """Yield the keys >= `low`, ascending. The set must not change during iteration."""
        at = bisect_left(self._lasts, low)
        if at < len(self._lasts):
            chunk = self._chunks[at]
            yield from chunk[bisect_left(chunk, low) :]
            for chunk in self._chunks[at + 1 :]:
                yield from chunk

    def check(self) -> None:
        """Assert the invariants that hold between two operations."""
        keys = list(self)
        assert keys == sorted(set(keys))
        assert len(keys) == self._length
        assert all(0 < len(chunk) <= CHUNK for chunk in self._chunks)
        assert list(self._lasts) == [chunk[-1] for chunk in self._chunks]

    def _unshare(self, at: int) -> Any:
        """Return chunk `at` for modification."""
        chunk = self._chunks[at]
        if self._captured and id(chunk) in self._captured:
            self._captured.remove(id(chunk))
            chunk = self._chunks[at] = chunk[:]
        return chunk

    def _rebalance_chunk(self, at: int) -> None:
        """Update chunk `at` after a removal: delete it if empty, or merge it if sparse."""
        chunks, lasts = self._chunks, self._lasts
        chunk = chunks[at]
        if not chunk:
            del chunks[at], lasts[at]
            return
        lasts[at] = chunk[-1]
        if len(chunk) < _SPARSE and len(chunks) > 1:
            for left in (at - 1, at):
                if 0 <= left < len(chunks) - 1 and (
                    len(chunks[left]) + len(chunks[left + 1]) <= _JOINT_MAX
                ):
                    chunks[left] = chunks[left] + chunks.pop(left + 1)
                    del lasts[left]
                    return


class SortedIds(SortedKeys[int]):
    """A sorted set of unsigned 64-bit integers."""

    __slots__ = ()

    def __init__(self, packed: bytes | memoryview = b"") -> None:
        """Restore a set from the output of `packed()`, or start empty."""
        self._fill(unpack_numbers(packed))

    def packed(self) -> bytes:
        """Return the ids in order, 8 bytes each, little-endian."""
        return pack_numbers(self._chunks)

    def capture(self) -> Iterator[array[int]]:
        """Return the ids in ascending chunks that ignore later changes."""
        self._captured = set(map(id, self._chunks)) or None
        return iter(self._chunks[:])

    @property
    def last(self) -> int:
        """The highest id. The set must not be empty."""
        id: int = self._lasts[-1]
        return id

    def extend(self, ids: array[int], start: int) -> None:
        """Add the ascending `ids[start:]`. Those above the highest id are copied in bulk."""
        above = bisect_right(ids, self.last, start) if self._length else start
        for id in ids[start:above]:
            self.add(id)
        for at in range(above, len(ids), CHUNK):
            self._chunks.append(chunk := ids[at : at + CHUNK])
            self._lasts.append(chunk[-1])
        self._length += len(ids) - above

    def discard_ascending(self, ids: list[int]) -> None:
        """Remove those of the ascending `ids` that are present, a chunk at a time."""
        start = 0
        while start < len(ids) and (at := bisect_left(self._lasts, ids[start])) < len(self._lasts):
            chunk, end = self._chunks[at], bisect_right(ids, self._lasts[at], start)
            low, high = bisect_left(chunk, ids[start]), bisect_right(chunk, ids[end - 1])
            if end - start < (high - low) // 16:  # cheaper than filtering the range
                for id in ids[start:end]:
                    self.discard(id)
            else:
                kept = array("Q", filterfalse(set(ids[start:end]).__contains__, chunk[low:high]))
                self._unshare(at)[low:high] = kept
                self._length -= high - low - len(kept)
                self._rebalance_chunk(at)
            start = end

    def between(self, low: int, high: int) -> array[int]:
        """Return a copy of the ids in [low, high], ascending."""
        found = array("Q")
        for at in range(bisect_left(self._lasts, low), len(self._lasts)):
            chunk = self._chunks[at]
            if chunk[0] > high:
                break
            found += chunk[bisect_left(chunk, low) : bisect_right(chunk, high)]
        return found

    def count_between(self, low: int, high: int) -> int:
        """Return the number of ids in [low, high], without iterating over the ids."""
        return self._count_below(high + 1) - self._count_below(low) if low <= high else 0

    def _count_below(self, bound: int) -> int:
        at = bisect_left(self._lasts, bound)
        if at == len(self._lasts):
            return self._length
        return sum(map(len, self._chunks[:at])) + bisect_left(self._chunks[at], bound)

    def pop_first(self) -> int:
        """Remove and return the lowest id. The set must not be empty."""
        chunk = self._unshare(0) if self._captured else self._chunks[0]
        id: int = chunk.pop(0)
        self._length -= 1
        if not chunk:
            del self._chunks[0], self._lasts[0]
        return id


Columns = tuple["array[int]", "array[int]"]


def _bisect_pair(columns: Columns, first: int, second: int) -> int:
    """Return the position of a pair, or its insertion point if it is absent."""
    firsts, seconds = columns
    low = bisect_left(firsts, first)
    if low == len(firsts) or firsts[low] != first or seconds[low] >= second:
        return low
    return bisect_left(seconds, second, low + 1, bisect_right(firsts, first, low))


class SortedPairs:
    """A set of pairs of unsigned 64-bit integers, in lexicographic order."""

    __slots__ = ("_captured", "_chunks", "_lasts", "_length")

    def __init__(self, firsts: bytes | memoryview = b"", seconds: bytes | memoryview = b"") -> None:
        """Restore a set from the two values that `packed()` returns, or start empty."""
        ones, others = unpack_numbers(firsts), unpack_numbers(seconds)
        assert len(ones) == len(others)
        self._length = len(ones)
        self._captured: set[int] | None = None  #: the `id` of each chunk that must not change
        self._chunks: list[Columns] = [
            (ones[at : at + CHUNK], others[at : at + CHUNK]) for at in range(0, len(ones), CHUNK)
        ]
        self._lasts: Columns = (
            array("Q", [one[-1] for one, _ in self._chunks]),
            array("Q", [other[-1] for _, other in self._chunks]),
        )

    def packed(self) -> tuple[bytes, bytes]:
        """Serialize the first and the second elements separately, as little-endian u64s."""
        return (
            pack_numbers([one for one, _ in self._chunks]),
            pack_numbers([other for _, other in self._chunks]),
        )

    def capture(self) -> tuple[Iterator[bytes], Iterator[bytes]]:
        """Return the pieces of `packed`, which are built lazily and ignore later changes."""
        chunks = self._chunks[:]
        self._captured = set(map(id, chunks)) or None
        return (
            (pack_numbers([one]) for one, _ in chunks),
            (pack_numbers([other]) for _, other in chunks),
        )

    def columns(self) -> Iterator[Columns]:
        """Return an iterator over the chunks, which the caller must not modify."""
        return iter(self._chunks)

    def __len__(self) -> int:
        return self._length

    def __iter__(self) -> Iterator[Pair]:
        """Yield the pairs, ascending. The set must not change during iteration."""
        for firsts, seconds in self._chunks:
            yield from zip(firsts, seconds, strict=True)

    @property
    def lowest(self) -> Pair:
        """The lowest pair. The set must not be empty."""
        firsts, seconds = self._chunks[0]
        return firsts[0], seconds[0]

    @property
    def highest(self) -> Pair:
        """The highest pair. The set must not be empty."""
        return self._lasts[0][-1], self._lasts[1][-1]

    def second_of(self, first: int) -> int | None:
        """Return the lowest second element that is paired with `first`, or None."""
        at = bisect_left(self._lasts[0], first)
        if at == len(self._lasts[0]):
            return None
        firsts, seconds = self._chunks[at]
        place = bisect_left(firsts, first)
        return seconds[place] if firsts[place] == first else None

    def add(self, first: int, second: int) -> bool:
        """Add a pair. Return False if it was already present."""
        lasts, chunks = self._lasts, self._chunks
        at = _bisect_pair(lasts, first, second)
        if at == len(chunks):
            if chunks and len(chunks[-1][0]) < CHUNK:
                firsts, seconds = self._unshare(-1) if self._captured else chunks[-1]
                firsts.append(first)
                seconds.append(second)
                lasts[0][-1], lasts[1][-1] = first, second
            else:
                chunks.append((array("Q", (first,)), array("Q", (second,))))
                lasts[0].append(first)
                lasts[1].append(second)
        else:
            columns = firsts, seconds = self._unshare(at) if self._captured else chunks[at]
            place = _bisect_pair(columns, first, second)
            if firsts[place] == first and seconds[place] == second:
                return False
            firsts.insert(place, first)
            seconds.insert(place, second)
            if len(firsts) > CHUNK:
                half = len(firsts) // 2
                chunks.insert(at + 1, (firsts[half:], seconds[half:]))
                lasts[0].insert(at, firsts[half - 1])
                lasts[1].insert(at, seconds[half - 1])
                del firsts[half:], seconds[half:]
        self._length += 1
        return True

    def discard(self, first: int, second: int) -> bool:
        """Remove a pair. Return False if it was not present."""
        at = _bisect_pair(self._lasts, first, second)
        if at == len(self._chunks):
            return False
        columns = firsts, seconds = self._unshare(at) if self._captured else self._chunks[at]
        place = _bisect_pair(columns, first, second)
        if firsts[place] != first or seconds[place] != second:
            return False
        del firsts[place], seconds[place]
        self._length -= 1
        self._rebalance_chunk(at)
        return True

    def pop(self, first: int) -> int | None:
        """Remove the lowest pair that starts with `first`, and return its second number or None."""
        second = self.second_of(first)
        if second is not None:
            self.discard(first, second)
        return second

    def pop_below(self, first_max: int, limit: int) -> Columns:
        """Remove and return the lowest pairs whose first element is at most `first_max`.

        At most `limit` pairs are removed.
        """
        ones, others = array("Q"), array("Q")
        whole = 0  #: number of chunks that are consumed entirely
        for firsts, seconds in self._chunks:
            count = min(bisect_right(firsts, first_max), limit - len(ones))
            if count < len(firsts):
                ones += firsts[:count]
                others += seconds[:count]
                for column in self._unshare(whole):
                    del column[:count]
                break
            ones += firsts
            others += seconds
            whole += 1
        del self._chunks[:whole], self._lasts[0][:whole], self._lasts[1][:whole]
        self._length -= len(ones)
        return ones, others

    def page(self, after: Pair | None, limit: int) -> list[Pair]:
        """Return the first `limit` pairs above `after`, or from the start if it is None."""
        found: list[Pair] = []
        at = 0 if after is None else _bisect_pair(self._lasts, *after)
        if at == len(self._chunks):
            return found
        columns = firsts, seconds = self._chunks[at]
        place = 0 if after is None else _bisect_pair(columns, *after)
        place += (firsts[place], seconds[place]) == after
        while len(found) < limit:
            found += zip(
                firsts[place : place + limit - len(found)],
                seconds[place : place + limit - len(found)],
                strict=True,
            )
            at, place = at + 1, 0
            if at == len(self._chunks):
                break
            firsts, seconds = self._chunks[at]
        return found

    def firsts_between(self, low: int, high: int) -> array[int]:
        """Return a copy of the first elements that are in [low, high], ascending."""
        found = array("Q")
        for at in range(bisect_left(self._lasts[0], low), len(self._chunks)):
            firsts = self._chunks[at][0]
            if firsts[0] > high:
                break
            found += firsts[bisect_left(firsts, low) : bisect_right(firsts, high)]
        return found

    def count_between(self, low: int, high: int) -> int:
        """Return the number of pairs whose first element is in [low, high]."""
        return self._count_below(high + 1) - self._count_below(low) if low <= high else 0

    def clear(self) -> None:
        self._chunks, self._lasts, self._length = [], (array("Q"), array("Q")), 0

    def check(self) -> None:
        """Assert the invariants that hold between two operations."""
        pairs = list(self)
        assert pairs == sorted(set(pairs))
        assert len(pairs) == self._length
        assert all(0 < len(one) == len(other) <= CHUNK for one, other in self._chunks)
        lasts = list(zip(*self._lasts, strict=True))
        assert lasts == [(one[-1], other[-1]) for one, other in self._chunks]

    def _count_below(self, bound: int) -> int:
        at = bisect_left(self._lasts[0], bound)
        if at == len(self._chunks):
            return self._length
        whole = sum(len(firsts) for firsts, _ in self._chunks[:at])
        return whole + bisect_left(self._chunks[at][0], bound)

    def _unshare(self, at: int) -> Columns:
        """Return chunk `at` for modification."""
        chunk = self._chunks[at]
        if self._captured and id(chunk) in self._captured:
            self._captured.remove(id(chunk))
            chunk = self._chunks[at] = chunk[0][:], chunk[1][:]
        return chunk

    def _rebalance_chunk(self, at: int) -> None:
        """Update chunk `at` after a removal: delete it if empty, or merge it if sparse."""
        chunks, lasts = self._chunks, self._lasts
        firsts, seconds = chunks[at]
        if not firsts:
            del chunks[at], lasts[0][at], lasts[1][at]
            return
        lasts[0][at], lasts[1][at] = firsts[-1], seconds[-1]
        if len(firsts) < _SPARSE:
            for left in (at - 1, at):
                if 0 <= left < len(chunks) - 1 and (
                    len(chunks[left][0]) + len(chunks[left + 1][0]) <= _JOINT_MAX
                ):
                    ones, others = chunks.pop(left + 1)
                    chunks[left] = chunks[left][0] + ones, chunks[left][1] + others
                    del lasts[0][left], lasts[1][left]
                    return
