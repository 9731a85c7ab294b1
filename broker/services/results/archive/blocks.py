"""The replicated state of the archive: the list of blocks and their vacant slots."""

from collections.abc import Iterable
from heapq import heapify, heappop, heappush

import msgspec

from broker.core.structures.sorted_ids import SortedIds


class Block(msgspec.Struct, array_like=True, gc=False):
    id: int  #: id of the block's `ResultsSeal` command
    slots: int
    size: int  #: in bytes
    expires_ms: int  #: when the block's last result expires; 0 for never
    vacant: bytes = b""  #: bitmap of slots whose result has moved; empty if there are none

    @property
    def count(self) -> int:
        return self.slots - int.from_bytes(self.vacant, "little").bit_count()

    def is_vacant(self, slot: int) -> bool:
        return bool(self.vacant and self.vacant[slot >> 3] >> (slot & 7) & 1)


class Blocks:
    """The archive blocks of one shard, oldest first."""

    def __init__(self, blocks: Iterable[Block] = ()) -> None:
        self.by_id = {block.id: block for block in blocks}
        self.ids = SortedIds()
        for id in self.by_id:
            self.ids.add(id)
        self.count = sum(block.count for block in self.by_id.values())  #: number of results
        self._expiries = [(b.expires_ms, b.id) for b in self.by_id.values() if b.expires_ms]
        heapify(self._expiries)

    def __len__(self) -> int:
        return len(self.by_id)

    @property
    def oldest(self) -> Block | None:
        return next(iter(self.by_id.values()), None)

    @property
    def newest_id(self) -> int:
        return next(reversed(self.by_id), 0)

    def next_to_expire(self) -> Block | None:
        expiries = self._expiries
        while expiries and expiries[0][1] not in self.by_id:
            heappop(expiries)
        return self.by_id[expiries[0][1]] if expiries else None

    def add(self, block: Block) -> None:
        self.by_id[block.id] = block
        self.ids.add(block.id)
        self.count += block.count
        if block.expires_ms:
            heappush(self._expiries, (block.expires_ms, block.id))

    def vacate(self, block: Block, slot: int) -> None:
        assert not block.is_vacant(slot)
        bits = bytearray(block.vacant or bytes(-(-block.slots // 8)))
        bits[slot >> 3] |= 1 << (slot & 7)
        block.vacant = bytes(bits)
        self.count -= 1

    def remove(self, block: Block) -> None:
        del self.by_id[block.id]
        self.ids.discard(block.id)
        self.count -= block.count
