"""Finds the blocks that may have a key, with five bytes of memory for each archived result.

    12 bits of the digest choose a bucket: a string of (24 more bits, 16-bit tag of the block)

With 12 million results in a shard, one lookup in 5,000 of an unknown key reads a block in vain.
"""

from __future__ import annotations

import struct
from collections import deque
from collections.abc import KeysView
from functools import lru_cache
from operator import itemgetter
from typing import Final

from broker.results.records import KEY_BYTES

ENTRY_BYTES: Final = 5
BUCKETS: Final = 4096
TAGS: Final = 1 << 16
STALE_SHARE: Final = 8
"""The buckets are cleaned when this part of their entries belongs to removed blocks."""
CLEANED_BYTES_MAX: Final = 64 << 10
"""Of buckets, in one step."""
_HIGH_BITS: Final = bytes(byte % (BUCKETS >> 8) for byte in range(256))


class KeyIndex:
    def __init__(self) -> None:
        self._buckets = [bytearray() for _ in range(BUCKETS)]
        self._blocks: dict[bytes, list[int]] = {}  #: by tag; several only beyond `TAGS` blocks
        self._tags: dict[int, tuple[bytes, int]] = {}  #: by block, with its number of entries
        self._added = self._entries = self._stale = 0
        self._uncleaned: list[bytearray] = []

    def __len__(self) -> int:
        """Return the number of blocks."""
        return len(self._tags)

    def blocks(self) -> KeysView[int]:
        return self._tags.keys()

    def add(self, block: int, keys: bytes) -> None:
        """Add a block's joined digests. A restart does this for all, so no loop is in Python."""
        count, tag = len(keys) // KEY_BYTES, (self._added % TAGS).to_bytes(2, "little")
        entries = bytearray(b"..." + tag) * count
        for at in range(3):
            entries[at::ENTRY_BYTES] = keys[2 + at :: KEY_BYTES]
        numbers = bytearray(2 * count)
        numbers[0::2], numbers[1::2] = keys[0::KEY_BYTES], keys[1::KEY_BYTES].translate(_HIGH_BITS)
        # The last item only makes `itemgetter` return a tuple for a single key too.
        buckets = itemgetter(*struct.unpack(f"<{count}H", numbers), 0)(self._buckets)
        deque(map(bytearray.extend, buckets, _split(entries)), maxlen=0)
        self._blocks.setdefault(tag, []).append(block)
        self._tags[block] = tag, count
        self._added += 1
        self._entries += count

    def remove(self, block: int) -> None:
        tag, count = self._tags.pop(block)
        self._blocks[tag].remove(block)
        if not self._blocks[tag]:
            del self._blocks[tag]
        self._entries -= count
        self._stale += count

    def candidates(self, key: bytes) -> list[int]:
        bucket = self._buckets[key[0] | _HIGH_BITS[key[1]] << 8]
        wanted, found = key[2:5], list[int]()
        at = bucket.find(wanted)
        while at >= 0:
            if not at % ENTRY_BYTES:
                found += self._blocks.get(bytes(bucket[at + 3 : at + ENTRY_BYTES]), ())
            at = bucket.find(wanted, at + 1)
        return found

    def clean_some(self) -> None:
        """Free the entries of removed blocks in some buckets, if there are enough of them."""
        if not self._uncleaned and self._stale * STALE_SHARE > self._entries:
            self._uncleaned = list(self._buckets)
            self._stale = 0
        left, tags = CLEANED_BYTES_MAX, self._blocks
        while self._uncleaned and left > 0:
            bucket = self._uncleaned.pop()
            left -= len(bucket) + 64
            bucket[:] = b"".join([entry for entry in _split(bucket) if entry[3:] in tags])


def _split(entries: bytearray) -> tuple[bytes, ...]:
    return _layout(len(entries) // ENTRY_BYTES).unpack(entries)


@lru_cache(maxsize=8)
def _layout(count: int) -> struct.Struct:
    return struct.Struct(f"{ENTRY_BYTES}s" * count)
