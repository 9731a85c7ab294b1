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

SPANS_MAX: Final = 1000
"""Maximum number of spans per shard. Beyond it, the oldest ones are merged.

Merging can overstate a lag of a minute or more, which rejects writes until the peer has caught up.
"""


class _ShardLag:
    """The sizes of the local entries that follow a position in one shard's log.

    Committed entries are remembered in spans, one per update, because the log forgets them on
    compaction. Later entries are measured each time, because a new leader can replace them.
    """

    def __init__(self) -> None:
        self._spans: deque[tuple[int, int]] = deque()  #: (last index, bytes)
        self._counted = 0  #: the end of the last span, or the position if there is none

    def advance(self, index: int, log: GroupStorage) -> None:
        """Stop counting the entries up to `index`."""
        spans = self._spans
        while spans and spans[0][0] <= index:
            spans.popleft()
        if not spans:
            self._counted = index
        elif index + 1 >= log.first_index():
            last = spans[0][0]
            spans[0] = last, log.bytes_between(index, last)

    def update(self, shard: Shard) -> int:
        """Remember the newly committed entries, and return the total in bytes."""
        log, spans = shard.storage, self._spans
        if (committed := shard.raft.durable_commit) > self._counted:
            spans.append((committed, log.bytes_between(self._counted, committed)))
            self._counted = committed
        if len(spans) > SPANS_MAX:
            _, oldest = spans.popleft()
            last, size = spans[0]
            spans[0] = last, oldest + size
        return sum(size for _, size in spans) + log.bytes_between(self._counted, log.last_index())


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
        return sum(lag.update(shards[number]) for number, lag in lags if number in shards)
