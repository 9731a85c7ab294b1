"""A leader's index from the IDs that queued tasks name to their messages; see `named_ids.py`.

The index is a cache outside the replicated state. It follows the log of task keys, and reads only
the messages that are still there when it reaches them. A task that names no other takes no memory.
Any other takes eight bytes, and eight for each ID, of which the index has only a hash.

Consecutive messages form a block, which is a sorted array. Small blocks are merged, so that a
lookup bisects few arrays, and each block is pruned once half of its messages are gone.
"""

from array import array
from bisect import bisect_left, bisect_right
from collections.abc import Collection, Iterator
from dataclasses import dataclass
from itertools import accumulate, compress
from typing import Final
from zlib import crc32

from broker.core.shard.shard import Shard
from broker.services.queues.machine import QueueMachine
from broker.services.queues.named_ids import named_ids
from broker.wire.linked import UNREADABLE
from raftlog.store_errors import CorruptRecord

STEP: Final = 2048
"""Maximum number of messages that one step examines."""
STEP_BYTES: Final = 4 << 20
"""Number of bytes after which a step reads no more messages."""
BLOCK_MAX: Final = 32_768
"""Number of messages, and of entries, beyond which blocks are not merged."""
ANY_VHOST: Final = ""
"""Stands for the virtual host of a message that is damaged, or whose queue has been deleted."""

_POSITION_BITS: Final = 32
_POSITION_MASK: Final = (1 << _POSITION_BITS) - 1


def link_key(id: str, vhost: str) -> int:
    """Return the key of an ID, with zeros in place of a position."""
    hash = crc32(f"{vhost}\0{id}".encode())
    # Only the key of `UNREADABLE` is even, so that no ID can be mistaken for it.
    return (hash & ~1 if id == UNREADABLE else hash | 1) << _POSITION_BITS


@dataclass(slots=True)
class Block:
    """The links of the messages in a range of message IDs."""

    low: int
    high: int
    count: int  #: number of messages in the range when it was last examined, with links or not
    ids: array[int]  #: the messages that have links, ascending
    entries: array[int]  #: each is a `link_key` plus a position in `ids`; ascending

    @property
    def size(self) -> int:
        return max(self.count, len(self.entries))

    def find(self, keys: Collection[int], after: int, most: int) -> list[int]:
        """Return the first `most` messages above `after` that have one of these keys."""
        entries, first = self.entries, bisect_right(self.ids, after)
        positions: set[int] = set()
        for key in keys:
            start = bisect_left(entries, key + first)
            if start < len(entries) and entries[start] <= key + _POSITION_MASK:
                end = min(start + most, bisect_right(entries, key + _POSITION_MASK, start))
                positions.update(entry - key for entry in entries[start:end])
        return [self.ids[at] for at in sorted(positions)[:most]]

    def absorb(self, later: Block) -> None:
        shifted = map(len(self.ids).__add__, later.entries)
        self.entries = array("Q", sorted([*self.entries, *shifted]))
        self.ids = self.ids + later.ids
        self.high, self.count = later.high, self.count + later.count

    def retain(self, alive: Collection[int]) -> None:
        is_kept = [id in alive for id in self.ids]
        removed = list(accumulate(not each for each in is_kept))
        kept = (e - removed[at] for e in self.entries if is_kept[at := e & _POSITION_MASK])
        self.entries = array("Q", list(kept))
        self.ids = array("Q", list(compress(self.ids, is_kept)))


def read_block(shard: Shard, after: int, until: int, most: int) -> Block:
    """Read up to `most` of the next messages in (`after`, `until`]."""
    queues = shard.machine[QueueMachine]
    logged = queues.view.task_keys.ids_between(after + 1, until, STEP)
    high = logged[-1] if len(logged) == STEP else until
    block = Block(after + 1, high, 0, array("Q"), array("Q"))
    if not logged:
        return block
    block.low, read_before, size = logged[0], shard.bytes_read, 0
    alive, entries = set(queues.ids_between(logged[0], logged[-1])), list[int]()
    for id in filter(alive.__contains__, logged):
        try:
            message = shard.message(id, cache=False)
            links, places = named_ids(message.payload), message.queues
            size += len(message.payload)
        except CorruptRecord:  # the scrubber reports corruption
            links, places = {UNREADABLE}, ()
        if links:
            vhost = ANY_VHOST
            for queue in filter(None, map(queues.view.queue, places)):
                vhost = queue.vhost
                break
            entries += [link_key(each, vhost) + len(block.ids) for each in links]
            block.ids.append(id)
        block.count += 1
        is_large = max(size, shard.bytes_read - read_before) >= STEP_BYTES
        if is_large or block.count + len(entries) // 4 >= most:
            block.high = id
            break
    block.entries = array("Q", sorted(entries))
    return block


class LinkIndex:
    """The index of one shard that this node leads."""

    def __init__(self, shard: Shard) -> None:
        self._shard = shard
        self.blocks: list[Block] = []  #: ascending; none is empty
        self.last = 0  #: the message ID up to which the shard is indexed
        self._unpruned = 0  #: number of blocks that the current round of pruning has yet to check
        self._pruned_at = 0  #: the applied index when that round began

    def extend(self, until: int, most: int) -> None:
        """Index up to `most` more messages, up to the message ID `until`."""
        if until > self.last:
            block = read_block(self._shard, self.last, until, most)
            self.last = block.high
            if block.ids:
                self.blocks.append(block)
                while self._merge(len(self.blocks) - 1):
                    pass

    def find(self, keys: Collection[int], after: int, most: int) -> Iterator[int]:
        """Yield up to `most` messages above `after` that may have a key. Some may be gone."""
        for block in self.blocks[bisect_right(self.blocks, after, key=lambda each: each.high) :]:
            found = block.find(keys, after, most)
            yield from found
            if not (most := most - len(found)):
                return

    def prune(self) -> None:
        """Check the next blocks for messages that are gone, until one has any that are not."""
        if not self._unpruned and self._pruned_at != self._shard.applied:
            self._unpruned, self._pruned_at = len(self.blocks), self._shard.applied
        queues, blocks = self._shard.machine[QueueMachine], self.blocks
        while (at := min(self._unpruned, len(blocks)) - 1) >= 0:
            block, self._unpruned = blocks[at], at
            if not (count := queues.count_between(block.low, block.high)):
                del blocks[at]
                continue
            if count > block.count // 2:
                block.count = max(block.count, count)  # which may include messages without a key
            else:
                block.retain(set(queues.ids_between(block.low, block.high)))
                block.count = count
                if not block.ids:
                    del blocks[at]
            self._merge(at + 1)
            return
        self._unpruned = 0

    def _merge(self, at: int) -> bool:
        """Merge a block into the previous one and return True, unless either is too large."""
        if not 0 < at < len(self.blocks):
            return False
        earlier, later = self.blocks[at - 1 : at + 1]
        between = self._shard.machine[QueueMachine].view.task_keys.count_between(
            earlier.high + 1, later.low - 1
        )
        if earlier.size > 2 * later.size or earlier.size + between + later.size > BLOCK_MAX:
            return False
        earlier.absorb(self.blocks.pop(at))
        return True
