"""Finds the blocks that may have a key, with five bytes of memory for each archived result.

    12 bits of the digest choose a bucket: a string of (24 more bits, 16-bit tag of the block)

With 12 million results in a shard, one lookup in 5,000 of an unknown key reads a block in vain.
"""

from __future__ import annotations

import struct
from collections import deque
from collections.abc import KeysView
from operator import getitem
from typing import Final

from broker.results.records import KEY_BYTES

ENTRY_BYTES: Final = 5
BUCKETS: Final = 4096
TAGS: Final = 1 << 16
STALE_SHARE: Final = 8
"""The buckets are cleaned when this part of their entries belongs to removed blocks."""
CLEANED_BYTES_MAX: Final = 64 << 10
"""Of buckets, in one step."""


class KeyIndex:
    def __init__(self) -> None:
        rows = [[bytearray() for _ in range(256)] for _ in range(BUCKETS // 256)]
        self._rows = rows * (256 // len(rows))  #: by the first byte of a digest, then the second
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
        rows = map(self._rows.__getitem__, keys[0::KEY_BYTES])
        buckets = map(getitem, rows, keys[1::KEY_BYTES])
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
        bucket, wanted, found = self._rows[key[0]][key[1]], key[2:5], list[int]()
        at = bucket.find(wanted)
        while at >= 0:
            if not at % ENTRY_BYTES:
                found += self._blocks.get(bytes(bucket[at + 3 : at + ENTRY_BYTES]), ())
            at = bucket.find(wanted, at + 1)
        return found

    def clean_some(self) -> None:
        """Free the entries of removed blocks in some buckets, if there are enough of them."""
        if not self._uncleaned and self._stale * STALE_SHARE > self._entries:
            self._uncleaned = [bucket for row in self._rows[: BUCKETS // 256] for bucket in row]
            self._stale = 0
        left, tags = CLEANED_BYTES_MAX, self._blocks
        while self._uncleaned and left > 0:
            bucket = self._uncleaned.pop()
            left -= len(bucket) + 64
            bucket[:] = b"".join([entry for entry in _split(bucket) if entry[3:] in tags])


def _split(entries: bytearray) -> list[bytes]:
    return [entry for (entry,) in struct.iter_unpack(f"{ENTRY_BYTES}s", entries)]
