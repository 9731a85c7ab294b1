"""A size-limited cache of recently written or read log entries, shared by all groups."""

from collections import deque

from raftlog.messages import Entry

ENTRY_OVERHEAD_BYTES = 240
"""Memory overhead of a cached entry, measured on 64-bit CPython.

Covers the entry's objects, its slots in the cache and allocator rounding.
"""


class EntryCache:
    """A FIFO cache of log entries, limited to `bytes_max` bytes including overhead.

    A replaced or removed entry counts toward the limit until it is evicted from the queue, because
    the queue keeps it in memory until then.
    """

    __slots__ = ("_bytes", "_groups", "_order", "_order_groups", "bytes_max")

    def __init__(self, bytes_max: int) -> None:
        assert bytes_max >= 0
        self.bytes_max = bytes_max
        self._bytes = 0
        self._groups: dict[int, dict[int, Entry]] = {}
        # Two parallel deques avoid a tuple per entry, which the garbage collector would track.
        self._order: deque[Entry] = deque()
        self._order_groups: deque[int] = deque()  #: group of each entry in `_order`

    @property
    def bytes(self) -> int:
        """Current memory use of the cache, in bytes."""
        return self._bytes

    def group_entries(self, group: int) -> dict[int, Entry]:
        """Return a group's cached entries by index. Do not modify the dict: it is not a copy."""
        return self._groups.setdefault(group, {})

    def add(self, group: int, entry: Entry) -> None:
        """Cache an entry, replacing the one at the same index.

        An entry that is larger than the whole cache is not cached.
        """
        entries = self.group_entries(group)
        size = len(entry.data) + ENTRY_OVERHEAD_BYTES
        if size > self.bytes_max:
            entries.pop(entry.index, None)
            return
        entries[entry.index] = entry
        self._order.append(entry)
        self._order_groups.append(group)
        self._bytes += size
        while self._bytes > self.bytes_max:
            old = self._order.popleft()
            self._bytes -= len(old.data) + ENTRY_OVERHEAD_BYTES
            held = self._groups[self._order_groups.popleft()]
            if held.get(old.index) is old:
                del held[old.index]

    def invalidate_from(self, group: int, first: int, last: int) -> None:
        """Invalidate a group's entries from `first` to the end of its log, `last`."""
        entries = self.group_entries(group)
        if last - first < len(entries):
            for index in range(first, last + 1):
                entries.pop(index, None)
        else:
            for index in [index for index in entries if index >= first]:
                del entries[index]

    def invalidate(self, group: int, index: int) -> None:
        """Remove an entry whose record has been deleted from the store."""
        self.group_entries(group).pop(index, None)
