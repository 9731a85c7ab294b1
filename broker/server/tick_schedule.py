"""Decides when a node runs its next tick.

A tick costs more CPU time than a replicated write, so a lightly loaded node runs several ticks at
once. It returns to single ticks while anything needs them: heavy input, background work, an
election, a timer or a shortage of resources.
"""

from typing import Final

from broker.core.cluster.cluster import SLEEP_MS_MAX, Cluster
from broker.core.cluster.pressure import Stance
from broker.core.shard.shard import Shard
from raftlog.ready import Role

IDLE_TICKS_MAX: Final = 4
"""Maximum number of ticks that a node runs at once."""
BUSY_BYTES: Final = 128 << 10
"""Input since the last tick at which the node needs single ticks.

Free space is measured on ticks, so this limits how much a node can accept without noticing.
"""
FRAME_BYTES: Final = 200
"""Bytes that each frame counts toward `BUSY_BYTES` in addition to its size."""


class TickSchedule:
    """Tracks the load and the timers that limit the time between ticks."""

    def __init__(self, cluster: Cluster) -> None:
        self._cluster = cluster
        self._bytes = 0

    def count_frame(self, frame: bytes) -> None:
        self._bytes += FRAME_BYTES + len(frame)
        if self._bytes >= BUSY_BYTES:
            self._bytes = 0
            self._cluster.need_ticks()

    def on_tick(self) -> None:
        cluster = self._cluster
        self._bytes = cluster.sleeps_until_ms = 0
        cluster.single_ticks = max(0, cluster.single_ticks - 1)

    def idle_ticks(self) -> int:
        """Return the number of ticks until the next one must run."""
        cluster = self._cluster
        if self.is_interrupted or cluster.leaving or cluster.isolated or cluster.pressure.level:
            return 1
        if cluster.pressure.stance is not Stance.IN:
            return 1
        tick_ms = cluster.config.tick_ms
        ticks = min(max(1, SLEEP_MS_MAX // tick_ms), *map(_idle_ticks, cluster.shards.values()))
        if cluster.peers:
            ticks = min(ticks, cluster.config.heartbeat_ticks)
        machines = [shard.machine for shard in cluster.shards.values() if shard.in_service]
        for machine in (*machines, cluster.memory.machine):
            if wake_ms := machine.wake_ms():
                ticks = min(ticks, max(1, (wake_ms - cluster.unix_ms) // tick_ms))
        cluster.sleeps_until_ms = cluster.unix_ms + ticks * tick_ms if ticks > 1 else 0
        return ticks

    @property
    def is_interrupted(self) -> bool:
        """Whether the next tick must not be postponed, whatever `idle_ticks` returned earlier."""
        return self._cluster.single_ticks > 0


def _idle_ticks(shard: Shard) -> int:
    raft = shard.raft
    if raft.role is Role.LEADER:
        return IDLE_TICKS_MAX if shard.in_service else 1
    if not raft.leader or shard.receiving:
        return 1
    return min(IDLE_TICKS_MAX, raft.idle_ticks() + 1)
