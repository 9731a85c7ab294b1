"""Schedules a shard's checkpoints and writes them incrementally.

Once enough of the log has been applied, the shard's state is captured and written one chunk per
step. The last chunk is written with a `Mark`, which completes the checkpoint. Until then, the
checkpoint can be abandoned.

On restart, a node loads the last complete checkpoint and replays all later entries. A checkpoint is
therefore triggered either by the number of commands since the last one, which bounds replay time,
or by their size, which bounds disk usage. Deep queues make the state large, however, so checkpoints
are also limited to a fraction of the log's write volume, as long as the replay stays short.
"""

from collections.abc import Iterator
from dataclasses import dataclass, field
from typing import NamedTuple

from broker.core.shard.shard import ReplayBacklog, Shard
from broker.wire.commands import last_id
from raftlog.messages import Membership
from raftlog.write import CHUNK_BYTES_MAX, Mark

LOG_PER_STATE = 4
"""Minimum log growth between checkpoints, as a multiple of the last checkpoint's size."""
URGENT_LOG_BYTES = 128 << 10


class CheckpointPiece(NamedTuple):
    """The part of a checkpoint that is written in one loop iteration."""

    chunk: tuple[int, int, bytes]  #: (checkpoint index, chunk number, data)
    mark: Mark | None  #: set with the last chunk to complete the checkpoint


@dataclass(slots=True)
class _PendingCheckpoint:
    """A checkpoint in progress."""

    index: int
    term: int
    membership: Membership
    pieces: Iterator[memoryview]
    replay: ReplayBacklog  #: replay work that this checkpoint will eliminate
    items: int
    number: int = 0  #: number of the next chunk
    buffer: bytearray = field(default_factory=bytearray)

    def fill(self) -> None:
        """Encode state until the buffer holds more than one chunk or the state is exhausted."""
        while len(self.buffer) <= CHUNK_BYTES_MAX and (piece := next(self.pieces, None)):
            self.buffer += piece


class Checkpointer:
    """Decides when a shard needs a checkpoint, and encodes it chunk by chunk."""

    def __init__(
        self, shard: Shard, *, commands_max: int, bytes_max: int, commands_limit: int
    ) -> None:
        """Create a shard's checkpointer.

        Args:
            shard: The shard to checkpoint.
            commands_max: Number of applied commands after which a checkpoint is considered.
            bytes_max: Size of applied entries after which a checkpoint is considered.
            commands_limit: Number of commands that forces a checkpoint, however large the state.
        """
        self._shard = shard
        self._commands_max, self._bytes_max = commands_max, bytes_max
        self._commands_limit = commands_limit
        self._writing: _PendingCheckpoint | None = None
        mark = shard.storage.checkpoint
        self._state_bytes = 0
        if mark is not None:
            last = mark.chunks - 1
            self._state_bytes = last * CHUNK_BYTES_MAX + len(shard.storage.chunk(last))
        self._items = self._count_items()  #: item count at the last checkpoint
        self.expected_bytes = self._state_bytes  #: estimated size of the next checkpoint

    def estimate_size(self) -> None:
        """Lower `expected_bytes` if the state has shrunk, for example after a purge."""
        if self._state_bytes > URGENT_LOG_BYTES and self._writing is None:
            share = min(1, (self._count_items() + 1) / (self._items + 1))
            self.expected_bytes = int(share * self._state_bytes)

    def _count_items(self) -> int:
        machine = self._shard.machine
        sizes = machine.sizes()
        kept = sum(sizes.get(name, 0) for name in ("results", "cached", "locks"))
        kept += machine.bodiless_count()
        return kept + machine.count_between(0, last_id(self._shard.applied))

    @property
    def writing(self) -> bool:
        """Whether a checkpoint is in progress."""
        return self._writing is not None

    @property
    def is_at_last_chunk(self) -> bool:
        """Whether the next piece completes the checkpoint."""
        return self._writing is not None and len(self._writing.buffer) <= CHUNK_BYTES_MAX

    @property
    def due(self) -> bool:
        """Whether the log has grown enough since the last checkpoint to start a new one."""
        replay = self._shard.replay
        if replay.commands < self._commands_max and replay.bytes < self._bytes_max:
            return False
        return (
            replay.bytes >= LOG_PER_STATE * self._state_bytes
            or replay.commands >= self._commands_limit
        )

    def would_free_space(self, *, is_urgent: bool) -> bool:
        """Return whether an early checkpoint would free enough log space to be worthwhile."""
        log_bytes, state_bytes = self._shard.replay.bytes, self.expected_bytes
        if is_urgent:
            return log_bytes >= max(URGENT_LOG_BYTES, state_bytes // 2)
        return log_bytes >= max(CHUNK_BYTES_MAX, LOG_PER_STATE * state_bytes)

    def begin(self) -> None:
        """Capture the current state and start a checkpoint. Call this only between entries."""
        shard = self._shard
        assert self._writing is None
        index = shard.applied
        pieces = shard.machine.snapshot_pieces()
        term, membership = shard.storage.term(index), shard.raft.membership
        self._writing = _PendingCheckpoint(
            index, term, membership, pieces, shard.replay, self._count_items()
        )
        self._writing.fill()
        shard.replay = ReplayBacklog()

    def step(self) -> CheckpointPiece:
        """Return the next piece of the checkpoint to write."""
        writing = self._writing
        assert writing is not None
        number, data, mark = writing.number, bytes(writing.buffer[:CHUNK_BYTES_MAX]), None
        size = number * CHUNK_BYTES_MAX + len(data)
        if self.is_at_last_chunk:
            mark = Mark(writing.index, writing.term, writing.membership, number + 1)
            self._writing, self._items = None, writing.items
            self._state_bytes = self.expected_bytes = size
        else:
            del writing.buffer[:CHUNK_BYTES_MAX]
            writing.fill()
        writing.number += 1
        return CheckpointPiece((writing.index, number, data), mark)

    def abandon(self) -> None:
        """Abandon the checkpoint in progress. A later checkpoint cleans up its chunks."""
        if self._writing is not None:  # it may have been scheduled but not started
            self._shard.replay.add(self._writing.replay)
        self._writing = None
