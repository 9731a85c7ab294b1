"""Limits the data that a node accepts between two measurements to what it can store.

To Raft, a refused append or snapshot part is a lost message, which is sent again.
"""

import math
from bisect import bisect_right
from itertools import accumulate
from typing import Final

from msgspec.structs import replace

from raftlog.messages import AppendRequest
from raftlog.record import body_disk_bytes

REFUSAL_MS: Final = 2000
"""How long a refusal counts. Refused data is sent again sooner than that."""
STARVED_MS: Final = 5000


class WriteBudget:
    """The bytes that this node may still accept, and the shards whose data it has refused."""

    def __init__(self) -> None:
        self.left = math.inf
        self.snapshot_bytes = math.inf  #: the largest state that may be loaded into memory
        self._now_ms = 0
        self._refused: dict[int, tuple[int, int]] = {}  #: shard -> first and last refusal in a row

    @property
    def is_refusing(self) -> bool:
        return bool(self._refused)

    @property
    def is_starved(self) -> bool:
        """Whether all data of some shard has been refused for `STARVED_MS`."""
        return any(last - first >= STARVED_MS for first, last in self._refused.values())

    def reset(self, now_ms: int, left: float, snapshot_bytes: float) -> None:
        """Start over after a measurement."""
        self._now_ms, self.left, self.snapshot_bytes = now_ms, max(0, left), snapshot_bytes
        for shard, (_, last_ms) in list(self._refused.items()):
            if now_ms - last_ms > REFUSAL_MS:
                del self._refused[shard]

    def take(self, shard: int, size: int) -> bool:
        """Charge `size` bytes and return True, or record a refusal."""
        if size > self.left:
            self.refuse(shard)
            return False
        self.left -= size
        if self._refused:
            self._refused.pop(shard, None)
        return True

    def take_prefix(
        self, shard: int, append: AppendRequest, page_bytes: int
    ) -> AppendRequest | None:
        """Charge and return as much of an append as fits, or None if no entry does."""
        sizes = list(
            accumulate(body_disk_bytes(len(each.data), page_bytes) for each in append.entries)
        )
        count = max(1, bisect_right(sizes, self.left))
        if not self.take(shard, sizes[count - 1]):
            return None
        return append if count == len(sizes) else replace(append, entries=append.entries[:count])

    def refuse(self, shard: int) -> None:
        first_ms, _ = self._refused.get(shard, (self._now_ms, 0))
        self._refused[shard] = first_ms, self._now_ms
