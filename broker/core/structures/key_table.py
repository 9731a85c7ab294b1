"""A compact sorted map for up to about a million keys, each with a version, number and expiry.

The entries are stored in chunks, with one array per field:

    chunk     keys      [ a  c  d ]     sorted, at most `CHUNK_MAX`
              versions  [ 7  9* 3 ]     8 bytes each; * highest bit set: the entry has a number
              numbers   [ 0 -5  0 ]     8 bytes each
              expires   [ -  5  - ]     8 bytes each, in ms
    firsts    [ a       e     k    ]    the first key of each chunk, for binary search
    soonest   [ 5       -     -    ]    a lower bound on the expiry times in each chunk

An entry takes 32 bytes in addition to its key, and needs no Python object. A dict with a record per
entry, a sorted index and expiry buckets would take 140 bytes per entry.

Expired entries are found by scanning the chunks that may contain any. This avoids maintaining a
time index, which every write would have to update.
"""

from array import array
from bisect import bisect_left, bisect_right
from collections import Counter
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from typing import Final, NamedTuple

from broker.core.structures.sorted_ids import pack_numbers, unpack_numbers

CHUNK_MAX: Final = 512
_NUMBER: Final = 1 << 63
_NEVER: Final = (1 << 64) - 1

type Packed = tuple[list[bytes], bytes, bytes, bytes]
"""A serialized `KeyTable`: its keys, versions, numbers and expiry times.

The last three are arrays of little-endian 64-bit integers.
"""


class KeyEntry(NamedTuple):
    """The values that the table stores for a key."""

    version: int  #: below 2^63
    number: int | None  #: optional signed 64-bit integer
    expires_ms: int  #: 0: does not expire


@dataclass(slots=True)
class _Chunk:
    """A run of adjacent keys and their entries, with one array per field."""

    keys: list[bytes]
    versions: array[int]
    numbers: array[int]
    expires: array[int]

    def cut(self, low: int, high: int) -> _Chunk:
        """Remove and return the entries at positions [low, high)."""
        places = slice(low, high)
        taken = _Chunk(
            self.keys[places], self.versions[places], self.numbers[places], self.expires[places]
        )
        del self.keys[places], self.versions[places], self.numbers[places], self.expires[places]
        return taken

    def entry(self, place: int) -> KeyEntry:
        version, expires = self.versions[place], self.expires[place]
        expires_ms = 0 if expires == _NEVER else expires
        if version < _NUMBER:
            return KeyEntry(version, None, expires_ms)
        return KeyEntry(version - _NUMBER, self.numbers[place], expires_ms)


class KeyTable:
    """A sorted map from keys to entries."""

    __slots__ = ("_chunks", "_earliest", "_firsts", "_length", "_soonest")

    def __init__(self, packed: Packed = ([], b"", b"", b"")) -> None:
        """Restore a table from the output of `packed()`, or start empty."""
        keys, versions, expires = packed[0], unpack_numbers(packed[1]), unpack_numbers(packed[3])
        numbers = _signed(packed[2])
        assert len(keys) == len(versions) == len(numbers) == len(expires)
        self._length = len(keys)
        size = max(1, CHUNK_MAX * 3 // 4)
        places = [slice(at, at + size) for at in range(0, len(keys), size)]
        self._chunks = [_Chunk(keys[p], versions[p], numbers[p], expires[p]) for p in places]
        self._firsts = [chunk.keys[0] for chunk in self._chunks]
        self._soonest = array("Q", [min(chunk.expires) for chunk in self._chunks])
        self._earliest = min(self._soonest, default=_NEVER)  #: a lower bound on `_soonest`

    def packed(self) -> Packed:
        """Serialize the table. The result does not depend on the order of insertion."""
        return (
            list(self.keys_from(b"")),
            pack_numbers([chunk.versions for chunk in self._chunks]),
            pack_numbers([chunk.numbers for chunk in self._chunks]),
            pack_numbers([chunk.expires for chunk in self._chunks]),
        )

    def __len__(self) -> int:
        return self._length

    def __iter__(self) -> Iterator[tuple[bytes, KeyEntry]]:
        """Yield (key, entry) in key order. The table must not change during iteration."""
        for chunk in self._chunks:
            for place, key in enumerate(chunk.keys):
                yield key, chunk.entry(place)

    def keys_from(self, key: bytes) -> Iterator[bytes]:
        """Yield the keys >= `key` in order. The table must not change during iteration."""
        at = max(0, bisect_right(self._firsts, key) - 1)
        place = bisect_left(self._chunks[at].keys, key) if self._chunks else 0
        for chunk in self._chunks[at:]:
            yield from chunk.keys[place:]
            place = 0

    def plain_versions(self) -> array[int]:
        """Return the nonzero versions of the entries that have no numeric value, in any order."""
        found = array("Q")
        for chunk in self._chunks:
            versions = chunk.versions
            if min(versions) and max(versions) < _NUMBER:
                found += versions
            else:
                found.extend(version for version in versions if 0 < version < _NUMBER)
        return found

    def count_by(self, group: Callable[[bytes], bytes]) -> Counter[bytes]:
        """Return the number of keys per group. Each group must be a contiguous range of keys."""
        counts: Counter[bytes] = Counter()
        for keys in (chunk.keys for chunk in self._chunks):
            first = group(keys[0])
            if first == group(keys[-1]):
                counts[first] += len(keys)
            else:
                counts.update(map(group, keys))
        return counts

    def get(self, key: bytes) -> KeyEntry | None:
        at = bisect_right(self._firsts, key) - 1
        if at < 0:
            return None
        chunk = self._chunks[at]
        place = bisect_left(chunk.keys, key)
        if place == len(chunk.keys) or chunk.keys[place] != key:
            return None
        return chunk.entry(place)

    def put(self, key: bytes, entry: KeyEntry) -> None:
        """Insert or replace the entry for a key."""
        number = entry.number or 0
        version = entry.version if entry.number is None else entry.version + _NUMBER
        expires = entry.expires_ms or _NEVER
        if not self._chunks:
            self._chunks.append(_Chunk([], array("Q"), array("q"), array("Q")))
            self._firsts.append(key)
            self._soonest.append(expires)
        at = max(0, bisect_right(self._firsts, key) - 1)
        chunk = self._chunks[at]
        if expires < self._soonest[at]:
            self._soonest[at] = expires
        if expires < self._earliest:
            self._earliest = expires
        place = bisect_left(chunk.keys, key)
        if place < len(chunk.keys) and chunk.keys[place] == key:
            chunk.versions[place], chunk.numbers[place] = version, number
            chunk.expires[place] = expires
            return
        chunk.keys.insert(place, key)
        chunk.versions.insert(place, version)
        chunk.numbers.insert(place, number)
        chunk.expires.insert(place, expires)
        self._length += 1
        if not place:
            self._firsts[at] = key
        if len(chunk.keys) > CHUNK_MAX:
            self._split(at)

    def remove(self, key: bytes) -> None:
        """Remove a key, which must be present."""
        at = bisect_right(self._firsts, key) - 1
        chunk = self._chunks[at]
        place = bisect_left(chunk.keys, key)
        assert chunk.keys[place] == key, key
        self._take(at, place, place + 1)

    def pop_prefix(self, prefix: bytes) -> KeyTable:
        """Remove all keys with a prefix, and return them as a new table."""
        taken = KeyTable()
        at = max(0, bisect_right(self._firsts, prefix) - 1)
        while at < len(self._chunks):
            keys, count = self._chunks[at].keys, len(self._chunks)
            low = bisect_left(keys, prefix)
            high = bisect_left(keys, True, low, key=lambda key: not key.startswith(prefix))
            is_last = high < len(keys)
            if low < high:
                taken._insert(len(taken._chunks), self._take(at, low, high))
            if is_last:
                break
            at += len(self._chunks) == count  # do not advance if the chunk was deleted
        return taken

    # --- time -----------------------------------------------------------------------------

    def next_expiry_ms(self) -> int | None:
        """Return a time before which no entry expires, or None if none ever does.

        This takes constant time, and `expired_keys` corrects a time that has become too early.
        """
        return self._earliest if self._length and self._earliest != _NEVER else None

    def expired_keys(self, now_ms: int, limit: int) -> list[bytes]:
        """Return up to `limit` keys that have expired by `now_ms`."""
        found: list[bytes] = []
        if self._earliest > now_ms:
            return found
        for at, soonest in enumerate(self._soonest):
            if soonest > now_ms:
                continue
            chunk = self._chunks[at]
            self._soonest[at] = min(chunk.expires)
            times = zip(chunk.keys, chunk.expires, strict=True)
            found += [key for key, expires in times if expires <= now_ms]
            if len(found) >= limit:
                return found[:limit]
        self._earliest = min(self._soonest, default=_NEVER)
        return found

    # --- chunks ---------------------------------------------------------------------------

    def _split(self, at: int) -> None:
        chunk = self._chunks[at]
        half = chunk.cut(len(chunk.keys) // 2, len(chunk.keys))
        self._length -= len(half.keys)
        self._soonest[at] = min(chunk.expires)
        self._insert(at + 1, half)

    def _insert(self, at: int, chunk: _Chunk) -> None:
        self._chunks.insert(at, chunk)
        self._firsts.insert(at, chunk.keys[0])
        self._soonest.insert(at, min(chunk.expires))
        self._earliest = min(self._earliest, self._soonest[at])
        self._length += len(chunk.keys)

    def _take(self, at: int, low: int, high: int) -> _Chunk:
        """Remove and return a range of a chunk's entries, deleting the chunk if it is emptied."""
        chunk = self._chunks[at]
        taken = chunk.cut(low, high)
        self._length -= high - low
        if not chunk.keys:
            del self._chunks[at], self._firsts[at], self._soonest[at]
        elif not low:
            self._firsts[at] = chunk.keys[0]
        return taken

    def check(self) -> None:
        """Assert the invariants that hold between two operations."""
        keys = list(self.keys_from(b""))
        assert keys == sorted(set(keys))
        assert self._length == len(keys)
        assert self._firsts == [chunk.keys[0] for chunk in self._chunks]
        assert len(self._soonest) == len(self._chunks)
        for chunk, soonest in zip(self._chunks, self._soonest, strict=True):
            columns = (chunk.keys, chunk.versions, chunk.numbers, chunk.expires)
            assert {len(column) for column in columns} == {len(chunk.keys)}
            assert 0 < len(chunk.keys) <= CHUNK_MAX
            assert self._earliest <= soonest <= min(chunk.expires)


def _signed(packed: bytes) -> array[int]:
    numbers = array("q")
    numbers.frombytes(unpack_numbers(packed).tobytes())
    return numbers
