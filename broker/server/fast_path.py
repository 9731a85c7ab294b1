"""Keeps a node's work as a follower cheap: batched applying, and short loop iterations.

No client waits for a follower's state, so it applies committed entries together, on the next tick.

Once a full iteration has left no work pending, new log entries and heartbeats are handled in short
iterations, because the other steps would have nothing to do. A tick or any other input causes a
full iteration again.

Leaders have no fast path. It would save only 6 of the 500 µs that a leader spends on a publish.
"""

from broker.core.cluster.cluster import Cluster
from broker.core.shard.shard import Shard
from broker.wire.plans import TOPOLOGY
from raftlog.ready import Ready, Role

APPLY_LATER_BYTES = 32 << 10
"""Maximum size of the entries that are applied together, which keeps that iteration short."""
ENTRY_BYTES = 500
"""Bytes that each log entry counts toward `APPLY_LATER_BYTES` in addition to its data."""


class FollowerFastPath:
    """Collects the work of followers from Raft, and decides whether an iteration can be short."""

    def __init__(self, cluster: Cluster) -> None:
        self._cluster = cluster
        self._behind: dict[int, Shard] = {}  #: shards with committed entries to apply
        self._bytes = 0  #: size of the entries appended since the last `flush`
        self._defers = False

    @staticmethod
    def is_eligible(shard: Shard) -> bool:
        """Return whether this replica may apply its entries late, and use short iterations."""
        raft = shard.raft
        return (
            raft.role is Role.FOLLOWER
            and shard.number != TOPOLOGY
            and not (shard.serving_term or shard.receiving or raft.has_pending_change)
            and (raft.commit - shard.applied) * ENTRY_BYTES < APPLY_LATER_BYTES  # not catching up
        )

    def begin(self) -> list[tuple[Shard, Ready]]:
        """Start an iteration. Return the fast path's work, or [] if a full iteration is needed."""
        cluster = self._cluster
        appended, cluster.appended = cluster.appended, {}
        if self._bytes >= APPLY_LATER_BYTES:
            self.flush()
        if not (cluster.idle and appended):
            cluster.idle = False
            return []
        return [(each, self._defer(each)) for each in appended.values() if each.raft.has_ready()]

    def take_ready(self, shard: Shard) -> Ready:
        """Return a shard's work for a full iteration."""
        may_defer = self._defers and self.is_eligible(shard)
        return self._defer(shard) if may_defer else shard.raft.ready()

    def _defer(self, shard: Shard) -> Ready:
        self._behind[shard.number] = shard
        ready = shard.raft.ready(applies_later=True)
        for entry in ready.entries:
            self._bytes += ENTRY_BYTES + len(entry.data)
        return ready

    def end(self, readies: list[tuple[Shard, Ready]]) -> None:
        """Finish a short iteration after its data has been written to disk."""
        for shard, ready in readies:
            shard.raft.advance(ready)
            if shard.raft.has_ready():
                self._cluster.idle = False

    def flush(self) -> None:
        """Force the next iteration to be a full one, which applies the deferred entries."""
        self._cluster.idle, self._defers, self._bytes = False, False, 0
        if self._behind:
            for shard in self._behind.values():
                shard.raft.flush()
            self._behind.clear()

    def resume_deferring(self) -> None:
        """Record that a full iteration has collected the entries that `flush` released."""
        self._defers = True
