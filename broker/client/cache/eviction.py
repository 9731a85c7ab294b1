"""LRU and LFU eviction policies for local cache copies."""

from collections import OrderedDict
from collections.abc import Callable

from broker.client.cache.local_copy import LocalCopy


class LruPolicy:
    """LRU policy: holds copies by key and evicts the least recently used first."""

    def __init__(self) -> None:
        copies: OrderedDict[str, LocalCopy] = OrderedDict()
        #: never rebound, because readers keep a reference
        self.copies: dict[str, LocalCopy] = copies
        self.touch: Callable[[str], None] = copies.move_to_end
        """Function that records a read of a key. It raises `KeyError` if the key is not cached."""

    def add(self, kept: LocalCopy) -> None:
        """Add a copy for a key that does not have one yet."""
        self.copies[kept.key] = kept

    def remove(self, kept: LocalCopy) -> None:
        del self.copies[kept.key]

    def next(self) -> LocalCopy:
        """Return the next copy to evict. The table must not be empty."""
        return next(iter(self.copies.values()))


class LfuPolicy(LruPolicy):
    """LFU policy: holds copies by key and evicts the least frequently used first."""

    def __init__(self) -> None:
        self.copies = {}
        self.touch = self._count
        self._ranks: dict[int, dict[str, LocalCopy]] = {}
        self._age = 0

    def _count(self, key: str) -> None:
        self.copies[key].uses += 1

    def add(self, kept: LocalCopy) -> None:
        super().add(kept)
        self._place(kept)

    def remove(self, kept: LocalCopy) -> None:
        super().remove(kept)
        self._leave(kept)

    def next(self) -> LocalCopy:
        while True:
            lowest = self._ranks.get(self._age)
            if lowest is None:
                self._age += 1
                continue
            kept = next(iter(lowest.values()))
            if not kept.uses:
                return kept
            self._leave(kept)
            self._place(kept)

    def _place(self, kept: LocalCopy) -> None:
        kept.rank = self._age + 1 + kept.uses.bit_length()
        kept.uses = 0
        self._ranks.setdefault(kept.rank, {})[kept.key] = kept

    def _leave(self, kept: LocalCopy) -> None:
        rank = self._ranks[kept.rank]
        del rank[kept.key]
        if not rank:
            del self._ranks[kept.rank]
