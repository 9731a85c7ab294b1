"""Writes a shard's checkpoints: decides when one is due, and writes it to disk in pieces.

AT REST --- enough was applied since the last ---> WRITING --- the last chunk ---> AT REST
       ^          (the state is captured here)         a chunk        and the mark
       +----------------- given up ----------------------+

After a restart the node loads the last marked checkpoint and applies all later entries. So the
work since the last checkpoint is limited in two ways. The number of commands is limited because
they take time. The number of bytes is limited because they take space. But a deep queue has a
large state. So checkpoints may write no more than a fraction of what the log writes, as long as a
restart stays short.
"""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass, field
from typing import NamedTuple

from broker.shard.shard import Replay, Shard
from broker.wire.commands import last_id
from raftlog.messages import Membership
from raftlog.write import CHUNK_BYTES_MAX, Mark

LOG_PER_STATE = 4
"""The log must grow by so many times the last checkpoint's size before the next checkpoint."""
URGENT_LOG_BYTES = 128 << 10


class Piece(NamedTuple):
    """The part of a checkpoint that one turn writes."""

    chunk: tuple[int, int, bytes]  #: (index, number, data)
    mark: Mark | None  #: comes with the last chunk: the checkpoint is complete


@dataclass(slots=True)
class _Writing:
    """A checkpoint that is being written."""

    index: int
    term: int
    membership: Membership
    pieces: Iterator[memoryview]
    replay: Replay  #: commands that a restart need not apply when this checkpoint is complete
    items: int
    number: int = 0  #: number of the next chunk
    buffer: bytearray = field(default_factory=bytearray)

    def fill(self) -> None:
        """Encode more than one chunk, unless the state ends before."""
        while len(self.buffer) <= CHUNK_BYTES_MAX and (piece := next(self.pieces, None)):
            self.buffer += piece


class Checkpointer:
    """Writes the checkpoints of one shard."""

    def __init__(
        self, shard: Shard, *, commands_max: int, bytes_max: int, commands_limit: int
    ) -> None:
        """commands_max, bytes_max: how much may be applied after a checkpoint before the next one.

        commands_limit: with so many commands a checkpoint is due, however large the state is.
        """
        self._shard = shard
        self._commands_max, self._bytes_max = commands_max, bytes_max
        self._commands_limit = commands_limit
        self._writing: _Writing | None = None
        mark = shard.storage.checkpoint
        self._state_bytes = 0
        if mark is not None:
            last = mark.chunks - 1
            self._state_bytes = last * CHUNK_BYTES_MAX + len(shard.storage.chunk(last))
        self._items = self._count_items()  #: in that checkpoint
        self.expected_bytes = self._state_bytes  #: of the next one

    def estimate_size(self) -> None:
        """Lower `expected_bytes` if the state has shrunk, as after a purge."""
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
        """Return whether a checkpoint is being written."""
        return self._writing is not None

    @property
    def ends(self) -> bool:
        """Return whether the next piece is the last one."""
        return self._writing is not None and len(self._writing.buffer) <= CHUNK_BYTES_MAX

    @property
    def due(self) -> bool:
        """Return whether a checkpoint should begin."""
        replay = self._shard.replay
        if replay.commands < self._commands_max and replay.bytes < self._bytes_max:
            return False
        return (
            replay.bytes >= LOG_PER_STATE * self._state_bytes
            or replay.commands >= self._commands_limit
        )

    def would_free_space(self, *, is_urgent: bool) -> bool:
        """Return whether the log that a checkpoint replaces is large enough to write one early."""
        log_bytes, state_bytes = self._shard.replay.bytes, self.expected_bytes
        if is_urgent:
            return log_bytes >= max(URGENT_LOG_BYTES, state_bytes // 2)
        return log_bytes >= max(CHUNK_BYTES_MAX, LOG_PER_STATE * state_bytes)

    def begin(self) -> None:
        """Begin a checkpoint of the state as it is now, between two entries."""
        shard = self._shard
        assert self._writing is None
        index = shard.applied
        pieces = shard.machine.snapshot_pieces()
        term, membership = shard.storage.term(index), shard.raft.membership
        self._writing = _Writing(index, term, membership, pieces, shard.replay, self._count_items())
        self._writing.fill()
        shard.replay = Replay()

    def step(self) -> Piece:
        """Return the next piece of the checkpoint."""
        writing = self._writing
        assert writing is not None
        number, data, mark = writing.number, bytes(writing.buffer[:CHUNK_BYTES_MAX]), None
        size = number * CHUNK_BYTES_MAX + len(data)
        if self.ends:
            mark = Mark(writing.index, writing.term, writing.membership, number + 1)
            self._writing, self._items = None, writing.items
            self._state_bytes = self.expected_bytes = size
        else:
            del writing.buffer[:CHUNK_BYTES_MAX]
            writing.fill()
        writing.number += 1
        return Piece((writing.index, number, data), mark)

    def give_up(self) -> None:
        """Abandon the checkpoint. The next mark removes its pieces from the disk."""
        if self._writing is not None:  # the checkpoint may have been chosen but not begun
            self._shard.replay.add(self._writing.replay)
        self._writing = None
