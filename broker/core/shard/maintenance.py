"""Background maintenance that bounds disk usage: checkpoints, log compaction and sweeping.

When a shard's log has grown enough, the shard writes a checkpoint and compacts the log. The sweeper
(see `garbage.py`) then deletes the compacted entries that are no longer needed. It scans the
remaining records again once enough messages have been deleted.

Maintenance is added to regular writes in small steps: at most one checkpoint chunk and one sweep
step per tick. It therefore adds little latency, and a node with many shards does not write all of
their checkpoints at the same time.
"""

import math
from collections.abc import Mapping
from enum import IntEnum

from broker.config import Config
from broker.core.shard.checkpoints import Checkpointer
from broker.core.shard.garbage import Sweeper
from broker.core.shard.shard import Shard
from raftlog.write import GroupWrite

CHECK_INTERVAL_MS = 1000
"""Interval between checks for logs that can be compacted and garbage that is worth sweeping."""

URGENT_CHECK_INTERVAL_MS = 200

QUEUES_PER_TICK = 500
"""Number of queues after which the remaining shards are checked for garbage in later ticks."""

CHECKPOINT_PIN_MS = 10_000
"""Time for which a checkpoint is kept after a peer last fetched part of it."""


class Urgency(IntEnum):
    """How aggressively to reclaim disk space. Each level includes the lower ones."""

    NONE = 0
    EARLY_CHECKPOINTS = 1  #: logs of normal size could exhaust the free space
    URGENT = 2  #: checkpoint often, and sweep consumed messages within a second
    CRITICAL = 3  #: also minimize the data that the sweeper copies


class _ShardMaintenance:
    """The checkpointer and sweeper of one shard."""

    __slots__ = ("checkpointer", "received", "shard", "sweeper")

    def __init__(self, config: Config, shard: Shard) -> None:
        self.shard = shard
        self.received = False  #: snapshot bodies have arrived and have not been swept
        self.checkpointer = Checkpointer(
            shard,
            commands_max=max(1, config.replay_commands_max // config.shards),
            bytes_max=config.log_bytes_max,
            commands_limit=config.replay_commands_max,
        )
        self.sweeper = Sweeper(
            shard, entries_max=config.sweep_entries_max, log_bytes_max=config.log_bytes_max
        )


class Maintenance:
    """Schedules the checkpoint, compaction and sweep steps of a node's shards."""

    def __init__(self, config: Config, shards: Mapping[int, Shard]) -> None:
        """Create the scheduler. Shards may be added to or removed from `shards` later."""
        self._config, self._shards = config, shards
        self._now_ms = 0
        self._by_shard: dict[int, _ShardMaintenance] = {}
        self._compared_ms = 0
        self._unchecked: list[int] = []  #: shards whose periodic check is due
        self._writer: _ShardMaintenance | None = None
        """The shard that is being checkpointed. Only one is checkpointed at a time."""
        self._sweeping: _ShardMaintenance | None = None  #: the shard to sweep in the next write
        self._swept = -1  #: the last shard swept, for round-robin order
        self.due: set[int] = set()  #: shards with maintenance for the next write
        self.is_paused = False  #: even the writes that free space might not fit
        self._urgency = Urgency.NONE
        self._free_bytes = math.inf

    @property
    def checkpoint_bytes(self) -> int:
        """Estimated size of the largest upcoming checkpoint."""
        return max(
            (each.checkpointer.expected_bytes for each in self._by_shard.values()), default=0
        )

    def set_urgency(self, urgency: Urgency, free_bytes: float) -> None:
        """Set the urgency level and the free disk space.

        A checkpoint larger than `free_bytes` is not started, because filling the disk would stop
        the node.
        """
        self._urgency, self._free_bytes = urgency, free_bytes

    def can_wait(self, now_ms: int) -> bool:
        """Return whether `tick` can be skipped, assuming no writes since the last tick."""
        is_busy = self._writer is not None or self._sweeping is not None or bool(self._unchecked)
        return not is_busy and now_ms - self._compared_ms < CHECK_INTERVAL_MS

    def tick(self, now_ms: int) -> None:
        """Select the maintenance work for the next write."""
        self._now_ms = now_ms
        kept = self._refresh_shards()
        due = self.due = set()
        if self.is_paused:
            return
        is_urgent = self._urgency >= Urgency.URGENT
        if now_ms - self._compared_ms >= (
            URGENT_CHECK_INTERVAL_MS if is_urgent else CHECK_INTERVAL_MS
        ):
            self._compared_ms = now_ms
            for each in kept:
                each.sweeper.is_urgent = is_urgent
                each.sweeper.is_critical = self._urgency >= Urgency.CRITICAL
            self._unchecked = self._unchecked or [each.shard.number for each in kept]
            due.update(each.shard.number for each in kept if _compactable(each.shard))
        self._check_shards()
        writer = self._writer = self._next_writer(kept)
        if writer is not None:
            due.add(writer.shard.number)
        sweeping = self._sweeping = self._next_to_sweep(kept)
        if sweeping is not None:
            self._swept = sweeping.shard.number
            due.add(sweeping.shard.number)

    def add_to(self, write: GroupWrite) -> GroupWrite | None:
        """Return `write` with any maintenance that is due added to it, or None if none is added.

        A checkpoint captures the current state, so no entry may be applied between this call and
        the write.
        """
        if write.group not in self.due:
            return None
        self.due.discard(write.group)
        keeping, before = self._by_shard[write.group], write
        if keeping is self._writer:
            write = self._checkpoint(keeping, write)
        if index := _compactable(keeping.shard):
            write = write._replace(compact_to=index)
        if keeping is self._sweeping:
            entries, bodies, gone = keeping.sweeper.step()
            if entries or bodies or gone:
                write = write._replace(drop_entries=entries, bodies=bodies, drop_bodies=gone)
        return write if write is not before else None

    def defer_remaining(self) -> None:
        """Defer any remaining maintenance to the next tick."""
        self.due.clear()

    def on_snapshot_installed(self, shard: Shard) -> None:
        """Reset a shard's maintenance state after a snapshot has replaced its data on disk."""
        self._forget(shard.number)

    # --- scheduling -----------------------------------------------------------------------

    def _check_shards(self) -> None:
        budget = QUEUES_PER_TICK
        while self._unchecked and budget > 0:
            each = self._by_shard.get(self._unchecked.pop(0))
            if each is not None and not each.shard.receiving:
                each.sweeper.check_garbage_threshold()
                each.checkpointer.estimate_size()
                budget -= each.shard.machine.queue_count

    def _refresh_shards(self) -> list[_ShardMaintenance]:
        shards, kept = self._shards, self._by_shard
        for number in [n for n, each in kept.items() if shards.get(n) is not each.shard]:
            self._forget(number)
        for number, shard in shards.items():
            if number not in kept:
                kept[number] = _ShardMaintenance(self._config, shard)
            keeping = kept[number]
            if shard.receiving:
                keeping.received = True
            elif keeping.received:
                # The snapshot transfer was abandoned because the replica caught up from the log.
                # The bodies received so far may now be garbage.
                keeping.received = False
                keeping.sweeper.start_full_scan()
            keeping.sweeper.scan_newly_compacted()
        return [each for each in kept.values() if not each.shard.receiving]

    def _forget(self, number: int) -> None:
        self.due.discard(number)
        keeping = self._by_shard.pop(number, None)
        if keeping is not None and keeping is self._writer:
            self._writer = None

    def _next_writer(self, kept: list[_ShardMaintenance]) -> _ShardMaintenance | None:
        if self._writer in kept:
            return self._writer
        if self._writer is not None:
            self._writer.checkpointer.abandon()  # the shard is receiving a snapshot
        due = [
            each for each in kept if self._is_due(each) and not self._is_being_fetched(each.shard)
        ]
        return max(due, key=lambda each: each.shard.replay.bytes, default=None)

    def _is_due(self, keeping: _ShardMaintenance) -> bool:
        checkpointer = keeping.checkpointer
        if not self._urgency:
            return checkpointer.due
        is_useful = checkpointer.would_free_space(is_urgent=self._urgency >= Urgency.URGENT)
        return (checkpointer.due or is_useful) and checkpointer.expected_bytes < self._free_bytes

    def _next_to_sweep(self, kept: list[_ShardMaintenance]) -> _ShardMaintenance | None:
        looking = [each for each in kept if each.sweeper.has_work]
        later = (each for each in looking if each.shard.number > self._swept)
        return next(later, looking[0] if looking else None)

    def _is_being_fetched(self, shard: Shard) -> bool:
        """Return whether a peer has recently fetched part of the shard's checkpoint."""
        return self._now_ms - shard.pulled_ms < CHECKPOINT_PIN_MS

    def _checkpoint(self, keeping: _ShardMaintenance, write: GroupWrite) -> GroupWrite:
        checkpointer = keeping.checkpointer
        if not checkpointer.writing:
            checkpointer.begin()
            if not checkpointer.is_at_last_chunk:
                return write  # `step` would encode a second chunk in this iteration
        elif checkpointer.is_at_last_chunk and self._is_being_fetched(keeping.shard):
            return write  # a peer fetching the old checkpoint would have to start over
        piece = checkpointer.step()
        if piece.mark is not None:
            self._writer = None
        return write._replace(chunks=(piece.chunk,), mark=piece.mark)


def _compactable(shard: Shard) -> int:
    """Return the index up to which a shard's log can be compacted now, or 0 if it cannot."""
    mark, before = shard.storage.checkpoint, shard.storage.first_index() - 1
    if mark is None or mark.index <= before:
        return 0
    index = min(mark.index, shard.raft.compactable_to())
    return index if index > before else 0
