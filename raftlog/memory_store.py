"""An in-memory store with atomic writes that behaves exactly like the on-disk store.

Simulations use it in place of the disk: after a simulated crash it contains exactly the completed
writes. `tests/raftlog/store/test_model.py` runs both stores side by side and compares their
results.
"""

from bisect import bisect_left, bisect_right
from collections.abc import Callable, Iterable, Mapping, Sequence

from raftlog.errors import Compacted, SnapshotUnavailable, Unavailable
from raftlog.messages import Entry, HardState, Membership, Snapshot
from raftlog.record import HEAD_BYTES, LISTED_PARTS_MAX, SEAL_BYTES, count_parts
from raftlog.storage import limit_size
from raftlog.write import GroupWrite, LogBounds, Mark, check_write

FIRST_INCARNATION = 1


class MemoryGroup:
    """An in-memory `GroupStorage`, which `MemoryStore` updates through `write`."""

    __slots__ = (
        "_before",
        "_bodies",
        "_body_ids",
        "_checkpoint",
        "_chunks",
        "_entries",
        "_hard_state",
        "_kept",
        "_last",
        "_log_bytes",
        "_membership",
    )

    incarnation = FIRST_INCARNATION
    page_bytes = 4096

    def __init__(self, membership: Membership | Iterable[int] = ()) -> None:
        """Create an empty log with the given initial membership or voter IDs."""
        if not isinstance(membership, Membership):
            membership = Membership(voters=tuple(sorted(membership)))
        self._hard_state = HardState()
        self._membership = membership
        self._before = (0, 0)  # (index, term) of the last compacted entry
        self._last = 0
        self._entries: dict[int, Entry] = {}  # log entries and retained entries
        self._kept: list[int] = []  # sorted indices of retained entries, all <= _before
        self._log_bytes = 0
        self._bodies: dict[int, bytes] = {}
        self._body_ids: list[int] = []  # sorted keys of _bodies
        self._checkpoint: Mark | None = None
        self._chunks: dict[int, dict[int, bytes]] = {}  # checkpoint index -> number -> data

    # --- Storage -------------------------------------------------------------------------

    def initial_state(self) -> tuple[HardState, Membership]:
        return self._hard_state, self._membership

    def entries(self, low: int, high: int, max_bytes: int) -> list[Entry]:
        self._check(low)
        if low >= high or high > self._last + 1:
            raise Unavailable(f"entries [{low}, {high}) are out of range (last index {self._last})")
        found, size = [], 0
        for index in range(low, high):
            entry = self._entries[index]
            found.append(entry)
            size += len(entry.data)
            if size > max_bytes:
                break
        return limit_size(found, max_bytes)

    def term(self, index: int) -> int:
        if index == self._before[0]:
            return self._before[1]
        self._check(index)
        return self._entries[index].term

    def first_index(self) -> int:
        return self._before[0] + 1

    def last_index(self) -> int:
        return self._last

    def snapshot(self) -> Snapshot:
        mark = self._checkpoint
        if mark is not None:
            return Snapshot(mark.index, mark.term, mark.membership)
        if not self._membership.voters:
            raise SnapshotUnavailable("this node has not received the group's membership yet")
        return Snapshot(0, 0, self._membership)

    # --- GroupStorage --------------------------------------------------------------------

    def entry(self, index: int, *, cache: bool = True) -> Entry:
        entry = self._entries.get(index)
        if entry is None:
            self._check(index)
            raise Compacted(f"entry {index}")
        return entry

    def entry_bytes(self, index: int, bytes_max: int) -> bytes:
        return self.entry(index).data[:bytes_max]

    def kept_entries(self, low: int, limit: int) -> list[int]:
        sizes = self._entries
        return _list_page(self._kept, low, limit, lambda index: HEAD_BYTES + len(sizes[index].data))

    def body(self, id: int) -> bytes | None:
        return self._bodies.get(id)

    def body_ids(self, low: int, limit: int) -> list[int]:
        bodies = self._bodies
        return _list_page(self._body_ids, low, limit, lambda key: SEAL_BYTES + len(bodies[key]))

    @property
    def checkpoint(self) -> Mark | None:
        return self._checkpoint

    def chunk(self, number: int, index: int | None = None) -> bytes:
        whole = self._checkpoint.index if self._checkpoint is not None else 0
        if index is None:
            index = whole
        if index < whole:
            raise Compacted(
                f"the checkpoint at {index} was superseded by the checkpoint at {whole}"
            )
        try:
            return self._chunks[index][number]
        except KeyError:
            raise Unavailable(f"the checkpoint at {index} has no chunk {number}") from None

    def chunks_of(self, index: int) -> int:
        chunks, count = self._chunks.get(index, {}), 0
        while count in chunks:
            count += 1
        return count

    @property
    def log_bytes(self) -> int:
        return self._log_bytes

    def _check(self, index: int) -> None:
        if index <= self._before[0]:
            raise Compacted(f"entry {index} was compacted (first index {self.first_index()})")
        if index > self._last:
            raise Unavailable(
                f"entry {index} is beyond the end of the log (last index {self._last})"
            )

    # --- writing -------------------------------------------------------------------------

    def check(self, write: GroupWrite) -> None:
        """Assert that `write` is valid, without applying it."""
        checkpoint = self._checkpoint.index if self._checkpoint is not None else 0
        check_write(write, LogBounds(self._before[0], self._last, self._hard_state, checkpoint))
        mark = write.mark or write.install
        if mark is not None:
            there = {number for index, number, _ in write.chunks if index == mark.index}
            there.update(self._chunks.get(mark.index, ()))
            assert there.issuperset(range(mark.chunks)), f"some chunks of {mark} are missing"
        if write.mark is not None:
            terms = {entry.index: entry.term for entry in write.entries}
            index = write.mark.index
            term = terms.get(index)
            assert write.mark.term == (self.term(index) if term is None else term), write.mark

    def write(self, write: GroupWrite) -> None:
        """Apply a write that has passed `check`."""
        if write.hard_state is not None:
            self._hard_state = write.hard_state
        if write.install is not None:
            self._install(write.install)
        if write.entries:
            self._append(write.entries)
        for index, number, data in write.chunks:
            self._chunks.setdefault(index, {})[number] = data
        if write.mark is not None:
            self._mark(write.mark)
        if write.compact_to is not None:
            self._compact(write.compact_to)
        for index in write.drop_entries:
            if self._entries.pop(index, None) is not None:
                del self._kept[bisect_left(self._kept, index)]
        for id, data in write.bodies:
            if id not in self._bodies:
                self._body_ids.insert(bisect_right(self._body_ids, id), id)
            self._bodies[id] = data
        for id in write.drop_bodies:
            if self._bodies.pop(id, None) is not None:
                del self._body_ids[bisect_left(self._body_ids, id)]

    def _install(self, mark: Mark) -> None:
        self._before, self._last = (mark.index, mark.term), mark.index
        self._entries, self._kept, self._log_bytes = {}, [], 0
        if mark.index:
            self._mark(mark)
        else:
            self._membership = mark.membership

    def _append(self, entries: Sequence[Entry]) -> None:
        for index in range(entries[0].index, self._last + 1):
            self._log_bytes -= len(self._entries.pop(index).data)
        for entry in entries:
            self._entries[entry.index] = entry
            self._log_bytes += len(entry.data)
        self._last = entries[-1].index

    def _mark(self, mark: Mark) -> None:
        self._checkpoint, self._membership = mark, mark.membership
        for index in [index for index in self._chunks if index < mark.index]:
            del self._chunks[index]

    def _compact(self, index: int) -> None:
        gone = range(self._before[0] + 1, index + 1)
        self._before = index, self.term(index)
        self._kept.extend(gone)
        self._log_bytes -= sum([len(self._entries[old].data) for old in gone])

    # --- dropping the group --------------------------------------------------------------

    def hard_state_after_drop(self) -> HardState:
        """Return the hard state to preserve when this group is dropped."""
        return self._hard_state.after_drop(self.term(self._last), self._last)

    def restore_hard_state(self, hard_state: HardState) -> None:
        """Restore the hard state that was preserved when this group was dropped."""
        self._hard_state = hard_state


class MemoryStore:
    """An in-memory `GroupStore` for all of a node's groups, with atomic writes."""

    def __init__(
        self, groups: Mapping[int, Membership | Iterable[int]], disk_id: bytes = bytes(16)
    ) -> None:
        """Create a store. `groups` maps each group to its membership or voter IDs."""
        self.disk_id = disk_id
        self.storages = {group: MemoryGroup(voters) for group, voters in groups.items()}
        self._dropped: dict[int, HardState] = {}
        self.write_count = 0
        self._meta: dict[str, bytes] = {}
        self._later: dict[str, bytes] = {}

    def read_meta(self, name: str) -> bytes | None:
        return self._meta.get(name)

    def write_meta_later(self, name: str, value: bytes) -> None:
        self._later[name] = value

    def write(self, batch: Sequence[GroupWrite]) -> None:
        assert len({write.group for write in batch}) == len(batch), "duplicate group in batch"
        for write in batch:
            self.storages[write.group].check(write)
        for write in batch:
            storage = self.storages[write.group]
            self.write_count += write.is_binding(storage.initial_state()[0])
            storage.write(write)
        if batch:
            self._meta |= self._later

    def add_group(self, group: int, membership: Membership) -> MemoryGroup:
        assert group not in self.storages, group
        self.storages[group] = new = MemoryGroup(membership)
        if group in self._dropped:
            new.restore_hard_state(self._dropped.pop(group))
        return new

    def drop_group(self, group: int) -> None:
        self._dropped[group] = self.storages.pop(group).hard_state_after_drop()


def _list_page(
    numbers: list[int], low: int, limit: int, bytes_of: Callable[[int], int]
) -> list[int]:
    """Return up to `limit` values from the sorted list `numbers`, starting at the value `low`.

    Fewer values are returned if their records are large, exactly as in the on-disk store.
    """
    found: list[int] = []
    parts = 0
    for at in range(bisect_left(numbers, low), len(numbers)):
        if len(found) >= limit or parts >= LISTED_PARTS_MAX:
            break
        found.append(numbers[at])
        parts += count_parts(bytes_of(numbers[at]))
    return found
