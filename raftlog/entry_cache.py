"""A cache of the entries that were written or read last, for all groups, with limited memory."""

from __future__ import annotations

from collections import deque

from raftlog.messages import Entry

ENTRY_OVERHEAD_BYTES = 240
"""Bytes that an entry takes beside its data: its objects, its places here, and the allocator's
rounding. Measured on 64-bit CPython."""


class EntryCache:
    """A first-in, first-out cache. `bytes_max` limits data and overhead of all entries.

    An entry that was replaced or forgotten still counts until it leaves the queue, because it is in
    memory until then.
    """

    __slots__ = ("_bytes", "_groups", "_order", "_order_groups", "bytes_max")

    def __init__(self, bytes_max: int) -> None:
        assert bytes_max >= 0
        self.bytes_max = bytes_max
        self._bytes = 0
        self._groups: dict[int, dict[int, Entry]] = {}
        # No pairs: each would be one more object, and one for the garbage collector to look at.
        self._order: deque[Entry] = deque()
        self._order_groups: deque[int] = deque()  #: the group of each entry in `_order`

    @property
    def bytes(self) -> int:
        """The memory that the cache uses now."""
        return self._bytes

    def of_group(self, group: int) -> dict[int, Entry]:
        """Return the group's entries by index, for reading. This is always the same dict."""
        return self._groups.setdefault(group, {})

    def add(self, group: int, entry: Entry) -> None:
        """Add an entry, or replace the one with its index. An entry that is too large is not
        stored."""
        entries = self.of_group(group)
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

    def forget_from(self, group: int, first: int, last: int) -> None:
        """Remove the entries [first, last] of a group, because they are not valid any more."""
        entries = self.of_group(group)
        if last - first < len(entries):
            for index in range(first, last + 1):
                entries.pop(index, None)
        else:
            for index in [index for index in entries if index >= first]:
                del entries[index]

    def forget(self, group: int, index: int) -> None:
        """Remove one entry, because its record is gone."""
        self.of_group(group).pop(index, None)
