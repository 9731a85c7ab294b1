"""Defines and validates `GroupWrite`, a group's durable changes in one loop iteration.

    checkpoint                a few `chunks` per write, then `mark` to complete it
    compaction                `compact_to` moves the log's start; records stay until dropped
    sweep                     `drop_entries`, `bodies`, `drop_bodies`
    snapshot from a leader    a few `chunks` and `bodies` per write, then `install`

                 before    checkpoint            last
      k..k.k.kk.k|############|####################|      k: a retained record
                 log starts   recovery starts here

A batch is atomic across all of its groups. Within a group, the fields are applied in this order:
install, entries, mark, compact_to, then the rest.
"""

from collections.abc import Sequence
from typing import NamedTuple

import msgspec

from raftlog.messages import Entry, HardState, Membership

CHUNK_BYTES_MAX = 1 << 20
"""Maximum size of a chunk, the unit in which checkpoints are stored and transferred."""


class Mark(msgspec.Struct, frozen=True, array_like=True):
    """Metadata of a checkpoint of the state machine at `index`, stored in `chunks` chunks."""

    index: int
    term: int
    membership: Membership  #: as of the entry at `index`
    chunks: int


class GroupWrite(NamedTuple):
    """The changes to persist for one group. Omitted fields leave the store unchanged."""

    group: int
    hard_state: HardState | None = None
    #: consecutive entries, which replace the log from the first entry's index onward
    entries: Sequence[Entry] = ()
    #: compact the log up to this index, which the checkpoint must cover; records are retained
    compact_to: int | None = None
    #: indices of compacted entries whose records are deleted
    drop_entries: Sequence[int] = ()
    #: message bodies to store, as (message ID, body) pairs
    bodies: Sequence[tuple[int, bytes]] = ()
    #: IDs of the messages whose bodies are deleted
    drop_bodies: Sequence[int] = ()
    #: checkpoint chunks to store, as (checkpoint index, chunk number from 0, data) tuples; each
    #: holds at most CHUNK_BYTES_MAX bytes
    chunks: Sequence[tuple[int, int, bytes]] = ()
    #: marks a checkpoint as complete: recovery starts from it, and older chunks are discarded
    mark: Mark | None = None
    #: Installs a snapshot in place of the log and checkpoint. Retained entries are discarded, but
    #: bodies are kept. The snapshot's chunks must be in this or an earlier write. A snapshot with
    #: index 0 and no chunks only sets the initial membership.
    install: Mark | None = None

    def is_binding(self, old: HardState) -> bool:
        """Return whether peers may rely on this write: it stores entries, a term or a vote."""
        if self.entries or self.install is not None:
            return True
        new = self.hard_state or old
        return (new.term, new.vote) != (old.term, old.vote)


class LogBounds(NamedTuple):
    """The bounds and hard state of a group's log, against which a write is validated."""

    before: int  #: index of the last compacted entry
    last: int
    hard_state: HardState
    checkpoint: int  #: index of the complete checkpoint, or 0 if there is none


def check_write(write: GroupWrite, extent: LogBounds) -> None:
    """Assert that a write is valid for a log with the given bounds and hard state."""
    before, last, old, checkpoint = extent
    hard_state = write.hard_state or old
    assert hard_state.term >= old.term, (hard_state, old)
    assert hard_state.commit >= old.commit, (hard_state, old)
    if write.install is not None:
        index = write.install.index
        assert index >= max(old.commit, checkpoint), "a snapshot must not roll back the log"
        assert write.mark is None, "install and mark are mutually exclusive"
        assert index > 0 or (last == 0 and write.install.chunks == 0), (index, last)
        before = last = checkpoint = index
    if write.entries:
        first = write.entries[0].index
        assert before < first <= last + 1, (before, first, last)
        if write.install is None:
            assert first > max(old.commit, checkpoint), "cannot overwrite a committed entry"
        for index, entry in enumerate(write.entries, first):
            assert entry.index == index, (entry.index, index)
        last = write.entries[-1].index
    assert hard_state.commit <= last, (hard_state, last)
    if write.mark is not None:
        index = write.mark.index
        assert max(before, checkpoint, 1) <= index <= last, (before, checkpoint, index, last)
        checkpoint = index
    if write.compact_to is not None:
        assert before <= write.compact_to <= checkpoint, (before, write.compact_to, checkpoint)
        before = write.compact_to
    for index in write.drop_entries:
        assert 0 < index <= before, (index, before)
    for index, number, data in write.chunks:
        assert index >= checkpoint, "chunk belongs to a superseded checkpoint"
        assert number >= 0, number
        assert len(data) <= CHUNK_BYTES_MAX, len(data)
    if write.bodies and write.drop_bodies:
        dropped = set(write.drop_bodies)
        assert not any(id in dropped for id, _ in write.bodies), "body is both written and deleted"
