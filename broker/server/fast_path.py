"""A fast path for loop iterations in which the node only appends entries as a follower.

Once a full iteration has left no work pending, new log entries are handled in short iterations. A
tick or any other input causes a full iteration again.

Most of a follower's iterations qualify, because the other steps would have nothing to do. Committed
entries have low priority (see `Shard.flush`) and are applied by the next full iteration.

Leaders have no fast path. It would save only 6 of the 500 µs that a leader spends on a publish.
"""

from __future__ import annotations

from broker.cluster.cluster import Cluster
from broker.shard.shard import Shard
from broker.wire.plans import TOPOLOGY
from raftlog.ready import Ready

APPLY_LATER_BYTES = 32 << 10
"""Maximum size of the entries appended on the fast path before a full iteration applies them.

The limit keeps that iteration from taking long.
"""
ENTRY_BYTES = 200
"""Bytes that each log entry counts toward `APPLY_LATER_BYTES` in addition to its data."""


class FollowerFastPath:
    """Decides whether a loop iteration can take the fast path, and collects its work from Raft."""

    def __init__(self, cluster: Cluster) -> None:
        self._cluster = cluster
        self._behind: dict[int, Shard] = {}  #: shards with committed entries to apply
        self._bytes = 0  #: size of the entries appended since the last full iteration

    @staticmethod
    def is_eligible(shard: Shard) -> bool:
        """Return whether appending entries to this shard qualifies for the fast path."""
        return shard.number != TOPOLOGY and not shard.serving_term and not shard.receiving

    def begin(self) -> list[tuple[Shard, Ready]]:
        """Start an iteration. Return the fast path's work, or [] if a full iteration is needed."""
        cluster = self._cluster
        appended, cluster.appended = cluster.appended, {}
        if not (cluster.idle and appended) or self._bytes >= APPLY_LATER_BYTES:
            self.flush()
            return []
        self._behind |= appended
        shards = [shard for shard in appended.values() if shard.raft.has_ready()]
        readies = [(shard, shard.raft.ready(applies_later=True)) for shard in shards]
        for _, ready in readies:
            self._bytes += sum([ENTRY_BYTES + len(entry.data) for entry in ready.entries])
        return readies

    def end(self, readies: list[tuple[Shard, Ready]]) -> None:
        """Finish a short iteration after its data has been written to disk."""
        for shard, ready in readies:
            shard.raft.advance(ready)
            if shard.raft.has_ready():
                self._cluster.idle = False

    def flush(self) -> None:
        """Force the next iteration to be a full one, which applies the deferred entries."""
        self._cluster.idle, self._bytes = False, 0
        if self._behind:
            for shard in self._behind.values():
                shard.raft.flush()
            self._behind.clear()
