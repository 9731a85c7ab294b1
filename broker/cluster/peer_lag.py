"""Counts the log data that a peer had not yet received when it last measured its free space.

A majority confirms writes without waiting for a slow follower, so that follower's reports overstate
its free space. The count uses this node's own replicas, and so includes the writes that other nodes
have admitted, but not the shards of which this node has no replica.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Iterable, Mapping
from typing import Final

from broker.shard.shard import Shard
from raftlog.storage import GroupStorage

RUNS_MAX: Final = 1000
"""Maximum number of runs that are remembered per shard. Older ones no longer count as lag."""


class _ShardLag:
    """The sizes of the local entries that follow a position in one shard's log.

    They are remembered in runs, one per update, because the log forgets them on compaction.
    """

    def __init__(self) -> None:
        self._runs: deque[tuple[int, int]] = deque(maxlen=RUNS_MAX)  #: (last index, bytes)
        self._counted = 0  #: last index counted

    def advance(self, index: int, log: GroupStorage) -> None:
        """Stop counting the entries up to `index`."""
        runs = self._runs
        while runs and runs[0][0] <= index:
            runs.popleft()
        if not runs:
            self._counted = index
        elif index + 1 >= log.first_index():
            last = runs[0][0]
            runs[0] = last, log.bytes_between(index, last)

    def update(self, log: GroupStorage) -> int:
        if (last := log.last_index()) > self._counted:
            self._runs.append((last, log.bytes_between(self._counted, last)))
            self._counted = last
        return sum(size for _, size in self._runs)


class PeerLag:
    """The lag of one peer in all shards."""

    def __init__(self) -> None:
        self._by_shard: dict[int, _ShardLag] = {}

    def set_positions(
        self, log_ends: Iterable[tuple[int, int]], shards: Mapping[int, Shard]
    ) -> None:
        """Count from the (shard, last index) pairs in a new report."""
        before, self._by_shard = self._by_shard, {}
        for number, index in log_ends:
            if number in shards:
                lag = self._by_shard[number] = before.get(number) or _ShardLag()
                lag.advance(index, shards[number].storage)

    def update(self, shards: Mapping[int, Shard]) -> int:
        """Add the entries that were stored since the last call, and return the total in bytes."""
        lags = self._by_shard.items()
        return sum(lag.update(shards[number].storage) for number, lag in lags if number in shards)
