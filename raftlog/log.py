"""A node's log: the durable part is in the storage, and the end of the log is in memory.

                    storage
    |####################################|
                    tail    +------------+-------------+
                            |  durable   |  unstable   |
                            +------------+-------------+
                            ^ tail_first ^ stable      ^ last
    applied <= committed <= last

The tail has everything that is not durable, and as much of the durable part as `cached_bytes_max`
allows. Entries to commit or send have nearly always just been appended. Thanks to the tail they
need not be read or decoded again.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, field

from raftlog.errors import Compacted, StorageError, Unavailable
from raftlog.messages import Entry, Snapshot
from raftlog.storage import Storage, limited

ENTRY_OVERHEAD = 64
"""About how many bytes an entry takes in memory beside its data."""


@dataclass(slots=True)
class Log:
    """The log of one node, as drawn above. Invariant: tail_first + len(tail) == last + 1."""

    storage: Storage
    cached_bytes_max: int
    last: int
    stable: int
    committed: int
    applied: int
    tail_first: int
    tail: list[Entry] = field(default_factory=list)
    tail_bytes: int = 0
    snapshot: Snapshot | None = None  #: from a leader, not durable yet; the log begins after it
    floor: tuple[int, int] = (0, 0)  #: (term, index) at the end of an earlier log that was dropped

    @classmethod
    def open(cls, storage: Storage, *, committed: int, applied: int, cached_bytes_max: int) -> Log:
        """Return the log in the storage. `committed` may be behind `applied`."""
        last, before = storage.last_index(), storage.first_index() - 1
        applied = max(applied, before)
        committed = max(committed, applied)
        assert committed <= last, f"committed up to {committed}, but the log ends at {last}"
        log = cls(storage, cached_bytes_max, last, last, committed, applied, last + 1)
        hard_state, _ = storage.initial_state()
        log.floor = (hard_state.floor_term, hard_state.floor_index)
        return log

    # --- reading -------------------------------------------------------------------------

    def term(self, index: int) -> int:
        """Return the term of an entry. Raise `Compacted` or `Unavailable`."""
        if index >= self.tail_first:
            if index > self.last:
                raise Unavailable(f"there is no entry {index}; the log ends at entry {self.last}")
            return self.tail[index - self.tail_first].term
        if self.snapshot is not None:
            if index == self.snapshot.index:
                return self.snapshot.term
            raise Compacted(
                f"entry {index} was removed; only the snapshot at entry {self.snapshot.index} has "
                "its result"
            )
        return self.storage.term(index)

    def last_term(self) -> int:
        """Return the term of the last entry; 0 if there was never one."""
        return self.term(self.last)

    def has(self, index: int, term: int) -> bool:
        """Whether the log has an entry at `index` with this term."""
        try:
            return self.term(index) == term
        except StorageError:
            return False

    def first_index(self) -> int:
        """Return the index of the first entry that is still there, or would be."""
        if self.snapshot is not None:
            return self.snapshot.index + 1
        return self.storage.first_index()

    def entries(self, low: int, high: int, max_bytes: int) -> list[Entry]:
        """Return the entries of [low, high), up to `max_bytes` of data, at least one."""
        first = self.tail_first
        if low >= first:
            return limited(self.tail[low - first : high - first], max_bytes)
        if self.snapshot is not None:
            raise Compacted(
                f"entry {low} was removed; only the snapshot at entry {self.snapshot.index} has "
                "its result"
            )
        begin = self.storage.entries(low, min(high, first), max_bytes)
        if high <= first or begin[-1].index < first - 1:
            return begin
        return limited(begin + self.tail[: high - first], max_bytes)

    def unstable(self) -> list[Entry]:
        """Return the entries that are not durable yet."""
        return self.tail[self.stable + 1 - self.tail_first :]

    def is_up_to_date(self, last_index: int, last_term: int) -> bool:
        """Whether a log that ends at this entry is at least as complete as this one (thesis
        §3.6.1).

        If this replica has dropped an earlier log, the other log must be as complete as that one
        too.
        """
        return (last_term, last_index) >= max((self.last_term(), self.last), self.floor)

    def agree_at_most(self, index: int, term: int) -> tuple[int, int]:
        """Return the highest index up to `index` whose term is at most `term`, and its term.

        Two logs whose terms at `index` differ cannot agree above the result. The term is 0 if the
        log does not know it any more.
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
        """Add entries after the log, or replace its end by them."""
        first = entries[0].index
        assert self.committed < first <= self.last + 1, (self.committed, first, self.last)
        if first == self.last + 1:
            self.tail.extend(entries)
            self.tail_bytes += _memory(entries)
        else:
            self._replace_end(first, entries)
        self.last = entries[-1].index

    def _replace_end(self, first: int, entries: Sequence[Entry]) -> None:
        if first <= self.tail_first:
            self.tail, self.tail_first = list(entries), first
        else:
            self.tail[first - self.tail_first :] = entries
        self.stable = min(self.stable, first - 1)
        self.tail_bytes = _memory(self.tail)

    def follow(self, prev_index: int, prev_term: int, entries: Sequence[Entry]) -> bool:
        """Make the log equal to a leader's from `prev_index` on; return False if that is
        impossible.

        Only entries that contradict the leader's are cut off, because an old message must not
        shorten the log.
        """
        if not self.has(prev_index, prev_term):
            return False
        entries = self._news(entries)
        if entries:
            self.append(entries)
        return True

    def _news(self, entries: Sequence[Entry]) -> Sequence[Entry]:
        if entries and entries[0].index == self.last + 1:
            return entries
        for count, entry in enumerate(entries):
            if not self.has(entry.index, entry.term):
                return entries[count:]
        return ()

    def commit_to(self, index: int) -> None:
        """Note that everything up to `index` is committed. The commit index never goes back."""
        if index > self.committed:
            assert index <= self.last, f"commit {index} of a log up to {self.last}: entries lost"
            self.committed = index

    def restore(self, snapshot: Snapshot) -> None:
        """Replace the whole log by a snapshot."""
        assert snapshot.index >= self.committed
        self.snapshot = snapshot
        self.tail, self.tail_bytes, self.tail_first = [], 0, snapshot.index + 1
        self.last = self.stable = self.committed = snapshot.index

    # --- what the driver has done --------------------------------------------------------

    def stable_to(self, index: int, term: int) -> bool:
        """Note that the entry (index, term) and all entries before it are durable.

        If other entries have replaced them meanwhile, nothing changes, and False is returned.
        """
        if not self.stable < index <= self.last or index < self.tail_first:
            return False
        if self.tail[index - self.tail_first].term == term:
            self.stable = index
        return self.stable == index

    def snapshot_stable(self, snapshot: Snapshot) -> None:
        """Note that the snapshot is durable, and that the state machine was restored from it."""
        if self.snapshot is snapshot:
            self.snapshot = None
        self.applied = max(self.applied, snapshot.index)

    def applied_to(self, index: int) -> None:
        """Note that the state machine has applied everything up to `index`."""
        assert self.applied <= index <= self.committed, (self.applied, index, self.committed)
        self.applied = index

    def trim(self) -> None:
        """Remove the oldest durable entries from memory until the limit is kept."""
        size, count, durable = self.tail_bytes, 0, self.stable + 1 - self.tail_first
        while size > self.cached_bytes_max and count < durable:
            size -= len(self.tail[count].data) + ENTRY_OVERHEAD
            count += 1
        if count:
            del self.tail[:count]
            self.tail_first += count
            self.tail_bytes = size


def _memory(entries: Sequence[Entry]) -> int:
    return sum([len(entry.data) for entry in entries]) + ENTRY_OVERHEAD * len(entries)
