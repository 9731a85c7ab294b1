"""Counts the log data that a peer had not yet stored when it last measured its free space.

A majority confirms writes without waiting for a slow follower, so that follower's reports overstate
its free space. The count uses this node's own replicas, and so includes the writes that other nodes
have admitted, but not the shards of which this node has no replica.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping

from broker.shard.shard import Shard


class PeerLag:
    """The lag of one peer."""

    def __init__(self) -> None:
        self._counted: dict[int, tuple[int, int]] = {}  #: shard -> (last index counted, bytes)

    def restart(self, log_ends: Iterable[tuple[int, int]], shards: Mapping[int, Shard]) -> None:
        """Count from the (shard, last stored index) pairs in a new report.

        The sizes of compacted entries are unknown, so for a position before the start of the local
        log, the previous count continues.
        """
        before, self._counted = self._counted, {}
        for number, index in log_ends:
            if number in shards:
                is_compacted = index + 1 < shards[number].storage.first_index()
                continues = is_compacted and number in before
                self._counted[number] = before[number] if continues else (index, 0)

    def update(self, shards: Mapping[int, Shard]) -> int:
        """Add the entries that were stored since the last call, and return the total in bytes."""
        total = 0
        for number, (index, size) in self._counted.items():
            if number in shards:
                log = shards[number].storage
                lag = size + log.bytes_after(index)
                self._counted[number] = max(index, log.last_index()), lag
                total += lag
        return total
