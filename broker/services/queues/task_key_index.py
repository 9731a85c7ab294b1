"""A hash index from task keys to message ids, which takes about ten bytes per message.

Twelve bits of a key select a bucket, and another eight are its fingerprint. A bucket has its ids in
ascending order, and their fingerprints in a separate array that a lookup scans. With a million
messages, a lookup scans 250 bytes and returns one id of another key.
"""

from array import array
from bisect import bisect_left, bisect_right
from collections import deque
from collections.abc import Collection, Iterable, Iterator
from itertools import compress
from struct import iter_unpack
from typing import Final

_BUCKETS: Final = 4096


def _bucket_numbers(keys: bytes | bytearray) -> list[int]:
    return [low % _BUCKETS for (low,) in iter_unpack("<H6x", keys)]


def _run(calls: Iterable[None]) -> None:
    """Exhaust a `map`, which is faster than a loop."""
    deque(calls, maxlen=0)


class TaskKeyIndex:
    """Maps keys to ids. Several keys are passed as concatenated little-endian 64-bit integers."""

    __slots__ = ("_fingerprints", "_ids", "last_id")

    def __init__(self) -> None:
        self._ids = [array("Q") for _ in range(_BUCKETS)]
        self._fingerprints = [bytearray() for _ in range(_BUCKETS)]
        self.last_id = -1  #: the highest id that has been added

    def __len__(self) -> int:
        return sum(map(len, self._ids))

    def extend(self, ids: array[int], keys: bytes | bytearray) -> None:
        """Add ascending ids, which must exceed `last_id`, with their keys."""
        if ids:
            assert ids[0] > self.last_id and len(keys) == 8 * len(ids)
            numbers = _bucket_numbers(keys)
            _run(map(array.append, map(self._ids.__getitem__, numbers), ids))
            _run(map(bytearray.append, map(self._fingerprints.__getitem__, numbers), keys[2::8]))
            self.last_id = ids[-1]

    def retain(self, alive: Collection[int], ids: array[int], keys: bytes | bytearray) -> None:
        """Remove those of `ids` that are not alive. They must be consecutive entries of the log."""
        low, high = ids[0], min(ids[-1], self.last_id)
        if low > high:
            return
        pairs = zip(_bucket_numbers(keys), ids, strict=True)
        for number in {number for number, id in pairs if id not in alive}:
            bucket, fingerprints = self._ids[number], self._fingerprints[number]
            part = slice(bisect_left(bucket, low), bisect_right(bucket, high))
            kept = [id in alive for id in bucket[part]] if alive else ()
            if any(kept):
                bucket[part] = array("Q", compress(bucket[part], kept))
                fingerprints[part] = bytes(compress(fingerprints[part], kept))
            else:
                del bucket[part], fingerprints[part]

    def candidates(self, key: int) -> Iterator[int]:
        """Yield the ids that may have this key, ascending."""
        ids, fingerprints = self._ids[key % _BUCKETS], self._fingerprints[key % _BUCKETS]
        sought, at = key >> 16 & 0xFF, -1
        while (at := fingerprints.find(sought, at + 1)) >= 0:
            yield ids[at]
