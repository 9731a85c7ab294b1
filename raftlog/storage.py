"""Storage interfaces for a group's durable log, and a minimal in-memory implementation.

        snapshot           entries
    ...........|##############################|
               ^ first_index - 1              ^ last_index

    Storage         the log, as read by the Raft core
    GroupStorage    adds retained entries, message bodies and checkpoints for the broker
    GroupStore      all of a node's groups, and batched writes to them (write.py)

The core only reads; the driver writes the contents of each Ready in one transaction. The on-disk
(store.py) and in-memory (memory_store.py) implementations of `GroupStorage` behave identically.
`MemoryStorage` is sufficient for running the core on its own.
"""

from collections.abc import Iterable, Mapping, Sequence
from typing import Protocol

from raftlog.errors import Compacted, SnapshotOutOfDate, Unavailable
from raftlog.messages import Entry, HardState, Membership, Snapshot
from raftlog.write import GroupWrite, Mark


class Storage(Protocol):
    """The log storage that the Raft core reads. It exposes only durable state."""

    def initial_state(self) -> tuple[HardState, Membership]:
        """Return the hard state and the membership as of `Config.applied`."""
        ...

    def entries(self, low: int, high: int, max_bytes: int) -> list[Entry]:
        """Return as many entries in [low, high) as fit in `max_bytes`, but at least one.

        Raise `Compacted` or `Unavailable` if the range extends beyond the log.
        """
        ...

    def term(self, index: int) -> int:
        """Return the term of the entry at `index`.

        Raise `Compacted` or `Unavailable` if `index` is outside [first_index - 1, last_index].
        """
        ...

    def first_index(self) -> int:
        """Return the first index that has not been compacted, even if the log is empty."""
        ...

    def last_index(self) -> int:
        """Return the index of the last entry, or `first_index() - 1` if the log is empty."""
        ...

    def snapshot(self) -> Snapshot:
        """Return the latest snapshot, or raise `SnapshotUnavailable` if none is ready."""
        ...


class GroupStorage(Storage, Protocol):
    """A group's durable data, including the records that only the broker reads.

               before    checkpoint            last
    k..k.k.kk.k|############|####################|      k: a compacted but retained entry

    Any method that reads from disk can raise `CorruptRecord` (store_errors.py).
    """

    @property
    def incarnation(self) -> int:
        """A number that distinguishes this group from earlier groups with the same ID."""
        ...

    @property
    def page_bytes(self) -> int:
        """The store's page size, which is that of the machine that created it."""
        ...

    def entry(self, index: int, *, cache: bool = True) -> Entry:
        """Return an entry from the log, or a compacted entry whose record is retained.

        If `cache` is false, an entry that is read from disk is not kept in memory.

        Raise `Compacted` if the record was deleted, or `Unavailable` if `index` is beyond the end
        of the log.
        """
        ...

    def entry_bytes(self, index: int, bytes_max: int) -> bytes:
        """Return the first `bytes_max` bytes of an entry's data, without verifying the checksum.

        Cheaper than `entry` because it reads only the required parts. Raises the same exceptions.
        """
        ...

    def kept_entries(self, low: int, limit: int) -> list[int]:
        """Return up to `limit` indices of retained entries, in ascending order from `low`.

        Fewer indices are returned if the records are large (see `LISTED_PARTS_MAX`), but the result
        is empty only if there is no retained entry at or after `low`.
        """
        ...

    def body(self, id: int) -> bytes | None:
        """Return the stored body of a message, or None if there is none."""
        ...

    def body_ids(self, low: int, limit: int) -> list[int]:
        """Return up to `limit` IDs of stored message bodies, in ascending order from `low`."""
        ...

    @property
    def checkpoint(self) -> Mark | None:
        """The latest complete checkpoint, from which a restart recovers."""
        ...

    def chunk(self, number: int, index: int | None = None) -> bytes:
        """Return a chunk of the complete checkpoint, or of the unfinished one at `index`.

        Raise `Unavailable` if the chunk does not exist, or `Compacted` if `index` is older than the
        complete checkpoint.
        """
        ...

    def chunks_of(self, index: int) -> int:
        """Return how many chunks of the checkpoint at `index` are stored, up to the first gap."""
        ...

    @property
    def log_bytes(self) -> int:
        """Total data size of the entries that have not been compacted."""
        ...


class GroupStore(Protocol):
    """The durable storage for all of a node's groups."""

    @property
    def disk_id(self) -> bytes:
        """Random 16-byte ID of the data directory, used to detect that a disk was replaced."""
        ...

    @property
    def write_count(self) -> int:
        """The number of durable binding writes, which is lower in an old copy of the store."""
        ...

    def read_meta(self, name: str) -> bytes | None:
        """Return a small named value, or None."""
        ...

    def write_meta_later(self, name: str, value: bytes) -> None:
        """Store a small named value along with a later write. A crash may lose it."""
        ...

    @property
    def storages(self) -> Mapping[int, GroupStorage]:
        """The storage of each group, by group ID."""
        ...

    def write(self, batch: Sequence[GroupWrite]) -> None:
        """Persist a batch in one transaction. It may contain at most one write per group."""
        ...

    def add_group(self, group: int, membership: Membership) -> GroupStorage:
        """Add an empty group. Pass an empty membership to join an existing group.

        If the group was previously dropped from this store, its voting state is restored.
        """
        ...

    def drop_group(self, group: int) -> None:
        """Remove a group from this store, preserving only its voting state."""
        ...


class MemoryStorage:
    """An in-memory `Storage`, with write methods for the driver."""

    def __init__(self, membership: Membership | Iterable[int] = ()) -> None:
        """Create an empty log with the given initial membership or voter IDs.

        With an empty membership, the node joins an existing group and receives its state from the
        leader.
        """
        if not isinstance(membership, Membership):
            membership = Membership(voters=tuple(sorted(membership)))
        self._hard_state = HardState()
        self._membership = membership
        self._snapshot = Snapshot(index=0, term=0, membership=membership)
        self._before = (0, 0)  # (index, term) of the last compacted entry
        self._entries: list[Entry] = []

    # --- Storage -------------------------------------------------------------------------

    def initial_state(self) -> tuple[HardState, Membership]:
        return self._hard_state, self._membership

    def entries(self, low: int, high: int, max_bytes: int) -> list[Entry]:
        before = self._before[0]
        if low <= before:
            raise Compacted(f"entry {low} was compacted (first index {before + 1})")
        if high > self.last_index() + 1 or low >= high:
            raise Unavailable(
                f"entries [{low}, {high}) are out of range (last index {self.last_index()})"
            )
        return limit_size(self._entries[low - before - 1 : high - before - 1], max_bytes)

    def term(self, index: int) -> int:
        before, term = self._before
        if index < before:
            raise Compacted(f"entry {index} was compacted (first index {before + 1})")
        if index == before:
            return term
        if index > self.last_index():
            raise Unavailable(
                f"entry {index} is beyond the end of the log (last index {self.last_index()})"
            )
        return self._entries[index - before - 1].term

    def first_index(self) -> int:
        return self._before[0] + 1

    def last_index(self) -> int:
        return self._before[0] + len(self._entries)

    def snapshot(self) -> Snapshot:
        return self._snapshot

    # --- for the driver ------------------------------------------------------------------

    def set_hard_state(self, hard_state: HardState) -> None:
        """Replace the hard state."""
        self._hard_state = hard_state

    def set_membership(self, membership: Membership) -> None:
        """Set the membership to use after a restart. It must be in effect at the applied index."""
        self._membership = membership

    def append(self, entries: Sequence[Entry]) -> None:
        """Append entries, first truncating any existing entries from the same index onward."""
        if not entries:
            return
        first, before = entries[0].index, self._before[0]
        assert before < first <= self.last_index() + 1, (before, first, self.last_index())
        del self._entries[first - before - 1 :]
        self._entries.extend(entries)

    def create_snapshot(self, index: int, membership: Membership, data: bytes) -> Snapshot:
        """Create a snapshot at an applied index without compacting the log (see `compact`).

        Raise `SnapshotOutOfDate` if a snapshot at this or a later index already exists.
        """
        if index <= self._snapshot.index:
            raise SnapshotOutOfDate(
                f"the snapshot at {index} is older than the one at {self._snapshot.index}"
            )
        self._snapshot = Snapshot(
            index=index, term=self.term(index), membership=membership, data=data
        )
        return self._snapshot

    def compact(self, index: int) -> None:
        """Delete the entries up to and including `index`. A snapshot must cover them."""
        assert index <= self._snapshot.index, (index, self._snapshot.index)
        before = self._before[0]
        if index <= before:
            raise Compacted(f"entry {index} was compacted (first index {before + 1})")
        self._before, self._entries = (index, self.term(index)), self._entries[index - before :]

    def apply_snapshot(self, snapshot: Snapshot) -> None:
        """Replace the entire log with a leader's snapshot.

        A joining node may receive a snapshot at index 0, which carries only the initial membership.
        """
        if snapshot.index <= self._snapshot.index and self._membership.voters:
            raise SnapshotOutOfDate(
                f"the snapshot at {snapshot.index} is older than the one at {self._snapshot.index}"
            )
        self._snapshot, self._membership = snapshot, snapshot.membership
        self._before, self._entries = (snapshot.index, snapshot.term), []


def limit_size(entries: list[Entry], max_bytes: int) -> list[Entry]:
    """Return the longest prefix of `entries` that fits in `max_bytes`.

    The first entry is always included, even if it is larger.
    """
    size = 0
    for count, entry in enumerate(entries):
        size += len(entry.data)
        if size > max_bytes and count:
            return entries[:count]
    return entries
