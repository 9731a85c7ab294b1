"""The Raft log: durable entries in storage, plus an in-memory tail.

                storage
|####################################|
                tail    +------------+-------------+
                        |  durable   |  unstable   |
                        +------------+-------------+
                        ^ tail_first ^ stable      ^ last
applied <= committed <= last

The tail holds all unstable entries and as many durable ones as `cached_bytes_max` allows. The
entries to be sent or applied are nearly always recent, so the tail avoids reading and decoding them
again.
"""

from collections.abc import Sequence
from dataclasses import dataclass, field

from raftlog.errors import Compacted, StorageError, Unavailable
from raftlog.messages import Entry, Snapshot
from raftlog.storage import Storage, limit_size

ENTRY_OVERHEAD = 64
"""Approximate memory overhead of an entry, in bytes."""


@dataclass(slots=True)
class Log:
    """A node's Raft log. Invariant: tail_first + len(tail) == last + 1."""

    storage: Storage
    cached_bytes_max: int
    last: int
    stable: int
    committed: int
    applied: int
    tail_first: int
    tail: list[Entry] = field(default_factory=list)
    tail_bytes: int = 0
    snapshot: Snapshot | None = None  #: received but not yet durable; the log starts after it
    floor: tuple[int, int] = (0, 0)  #: (term, index) of the last entry of a previously dropped log

    @classmethod
    def open(cls, storage: Storage, *, committed: int, applied: int, cached_bytes_max: int) -> Log:
        """Load the log from `storage`. The stored `committed` may lag behind `applied`."""
        last, before = storage.last_index(), storage.first_index() - 1
        applied = max(applied, before)
        committed = max(committed, applied)
        assert committed <= last, f"commit index {committed} exceeds last index {last}"
        log = cls(storage, cached_bytes_max, last, last, committed, applied, last + 1)
        hard_state, _ = storage.initial_state()
        log.floor = (hard_state.floor_term, hard_state.floor_index)
        return log

    # --- reading -------------------------------------------------------------------------

    def term(self, index: int) -> int:
        """Return the term of the entry at `index`, or raise `Compacted` or `Unavailable`."""
        if index >= self.tail_first:
            if index > self.last:
                raise Unavailable(
                    f"entry {index} is beyond the end of the log (last index {self.last})"
                )
            return self.tail[index - self.tail_first].term
        if self.snapshot is not None:
            if index == self.snapshot.index:
                return self.snapshot.term
            raise Compacted(
                f"entry {index} was compacted into the snapshot at index {self.snapshot.index}"
            )
        return self.storage.term(index)

    def last_term(self) -> int:
        """Return the term of the last entry, or 0 if the log has always been empty."""
        return self.term(self.last)

    def match_term(self, index: int, term: int) -> bool:
        """Return whether the log has an entry with this index and term."""
        try:
            return self.term(index) == term
        except StorageError:
            return False

    def first_index(self) -> int:
        """Return the first index that has not been compacted, even if the log is empty."""
        if self.snapshot is not None:
            return self.snapshot.index + 1
        return self.storage.first_index()

    def entries(self, low: int, high: int, max_bytes: int) -> list[Entry]:
        """Return as many entries in [low, high) as fit in `max_bytes`, but at least one."""
        first = self.tail_first
        if low >= first:
            return limit_size(self.tail[low - first : high - first], max_bytes)
        if self.snapshot is not None:
            raise Compacted(
                f"entry {low} was compacted into the snapshot at index {self.snapshot.index}"
            )
        begin = self.storage.entries(low, min(high, first), max_bytes)
        if high <= first or begin[-1].index < first - 1:
            return begin
        return limit_size(begin + self.tail[: high - first], max_bytes)

    def unstable(self) -> list[Entry]:
        """Return the entries that are not durable yet."""
        return self.tail[self.stable + 1 - self.tail_first :]

    def is_up_to_date(self, last_index: int, last_term: int) -> bool:
        """Return whether a candidate's log is at least as up to date as this one (thesis §3.6.1).

        The arguments describe the candidate's last entry. If this replica previously dropped a log,
        the candidate's log must also be at least as up to date as the dropped one.
        """
        return (last_term, last_index) >= max((self.last_term(), self.last), self.floor)

    def find_conflict_by_term(self, index: int, term: int) -> tuple[int, int]:
        """Return (index, term) of the last entry up to `index` whose term is at most `term`.

        Two logs that conflict at `index` cannot match above the returned index. The returned term
        is 0 if the entry has been compacted. Corresponds to etcd's `findConflictByTerm`.
        """
        index = min(index, self.last)
        while True:
            try:
                own = self.term(index)
            except StorageError:
                return index, 0
            if own <= term:
                return index, own
            index -= 1

    # --- writing -------------------------------------------------------------------------

    def append(self, entries: Sequence[Entry]) -> None:
        """Append entries, first truncating any existing entries from the same index onward."""
        first = entries[0].index
        assert self.committed < first <= self.last + 1, (self.committed, first, self.last)
        if first == self.last + 1:
            self.tail.extend(entries)
            self.tail_bytes += _memory_size(entries)
        else:
            self._truncate_and_append(first, entries)
        self.last = entries[-1].index

    def _truncate_and_append(self, first: int, entries: Sequence[Entry]) -> None:
        if first <= self.tail_first:
            self.tail, self.tail_first = list(entries), first
        else:
            self.tail[first - self.tail_first :] = entries
        self.stable = min(self.stable, first - 1)
        self.tail_bytes = _memory_size(self.tail)

    def maybe_append(self, prev_index: int, prev_term: int, entries: Sequence[Entry]) -> bool:
        """Append a leader's entries. Return False if the log does not match at `prev_index`.

        The log is truncated only at a conflicting entry, because a stale append must not shorten
        it.
        """
        if not self.match_term(prev_index, prev_term):
            return False
        entries = self._new_entries(entries)
        if entries:
            self.append(entries)
        return True

    def _new_entries(self, entries: Sequence[Entry]) -> Sequence[Entry]:
        if entries and entries[0].index == self.last + 1:
            return entries
        for count, entry in enumerate(entries):
            if not self.match_term(entry.index, entry.term):
                return entries[count:]
        return ()

    def commit_to(self, index: int) -> None:
        """Advance the commit index to `index`. The commit index never decreases."""
        if index > self.committed:
            assert index <= self.last, f"commit index {index} exceeds last index {self.last}"
            self.committed = index

    def restore(self, snapshot: Snapshot) -> None:
        """Replace the entire log with a snapshot."""
        assert snapshot.index >= self.committed
        self.snapshot = snapshot
        self.tail, self.tail_bytes, self.tail_first = [], 0, snapshot.index + 1
        self.last = self.stable = self.committed = snapshot.index

    # --- progress reported by the driver -------------------------------------------------

    def stable_to(self, index: int, term: int) -> bool:
        """Mark the log as durable up to the entry (index, term).

        Return False, and change nothing, if that entry has since been overwritten.
        """
        if not self.stable < index <= self.last or index < self.tail_first:
            return False
        if self.tail[index - self.tail_first].term == term:
            self.stable = index
        return self.stable == index

    def snapshot_stable(self, snapshot: Snapshot) -> None:
        """Record that a snapshot is durable and has been applied to the state machine."""
        if self.snapshot is snapshot:
            self.snapshot = None
        self.applied = max(self.applied, snapshot.index)

    def applied_to(self, index: int) -> None:
        """Record that the state machine has applied all entries up to `index`."""
        assert self.applied <= index <= self.committed, (self.applied, index, self.committed)
        self.applied = index

    def trim(self) -> None:
        """Evict the oldest durable entries from the tail until it fits `cached_bytes_max`."""
        size, count, durable = self.tail_bytes, 0, self.stable + 1 - self.tail_first
        while size > self.cached_bytes_max and count < durable:
            size -= len(self.tail[count].data) + ENTRY_OVERHEAD
            count += 1
        if count:
            del self.tail[:count]
            self.tail_first += count
            self.tail_bytes = size


def _memory_size(entries: Sequence[Entry]) -> int:
    return sum([len(entry.data) for entry in entries]) + ENTRY_OVERHEAD * len(entries)
