"""Garbage collection of the message data that a shard retains on disk after compaction.

Log entries stay on disk after compaction because they contain message bodies. The sweeper deletes
such a *retained entry* once it has no live messages. If less than half of its bytes are live, the
sweeper copies out the live bodies and then deletes the entry, unless the copies would take more
space. A copied body is called a *survivor*, and is deleted when its message is gone. The messages
of removed tasks are trimmed wherever they are stored; see `trimming.py`.

After each compaction, the sweeper scans the newly compacted entries. Once enough messages have been
deleted, it runs a full scan of all retained entries and then all survivors.

The sweeper keeps no per-message or per-entry state. It queries the state machine for the live IDs
in a range, and periodically counts the live messages. A full scan starts only after a fixed
fraction of them are gone, so the amortized cost per deleted message is bounded.

That is too slow when a node is low on disk space, because consuming a quarter of a large backlog
can take hours. In that case the state machines report the entries of consumed messages, and every
second sweep step examines those entries.
"""

from array import array
from bisect import bisect_left
from collections.abc import Container, Iterable
from typing import NamedTuple

from broker.core.shard.contract import RELEASED_MAX
from broker.core.shard.shard import Shard
from broker.core.shard.trimming import SMALL_BYTES, Trimmer
from broker.wire import commands as c
from raftlog.record import body_disk_bytes

BUSY_SCAN_DIVISOR = 4
"""Under load, a full scan starts once 1/`BUSY_SCAN_DIVISOR` of the messages are gone."""
IDLE_SCAN_DIVISOR = 16
"""On an idle shard, a full scan starts once 1/`IDLE_SCAN_DIVISOR` of the messages are gone."""

FREED_BYTES = 32 << 20
"""Amount of freed task history or removed task data that triggers a full scan.

This applies however few messages have been deleted.
"""

COPY_BYTES_MAX = 1 << 20
"""Maximum bytes of message bodies copied per step. A step can always copy one whole entry."""
CRITICAL_COPY_BYTES_MAX = 64 << 10
"""Maximum bytes of message bodies copied per step when the disk is nearly full.

Entries with more live data are left in place. The limit is not zero, because one small result could
then keep a large, otherwise unused entry on disk.
"""
MEASURED_ENTRIES_MAX = 64
"""Maximum number of entries with live messages to read per step. Each may need a disk read."""
HEAD_BYTES = 2048
"""Bytes to read from the start of an entry to get its table of command offsets.

This is enough for a few hundred commands.
"""
IDS_MAX = 1 << 16
"""Maximum number of live IDs to fetch per step, unless a single entry has more."""


class SweepWrite(NamedTuple):
    """The changes that one sweep step adds to a `GroupWrite`."""

    drop_entries: list[int]
    bodies: list[tuple[int, bytes]]
    drop_bodies: list[int]


def _fit_in_entry(sizes: Iterable[int], entry_size: int, page_bytes: int) -> bool:
    """Return whether separate bodies of these sizes take no more disk space than their entry.

    They fill their pages poorly. If that were ignored, deleting just over half of a backlog could
    overflow a full disk.
    """
    separate = sum(body_disk_bytes(size, page_bytes) for size in sizes)
    return separate <= body_disk_bytes(entry_size, page_bytes)


class Sweeper:
    """Incremental garbage collector for one shard's retained entries and bodies."""

    def __init__(self, shard: Shard, *, entries_max: int, log_bytes_max: int = FREED_BYTES) -> None:
        """Create the sweeper of a shard.

        Args:
            shard: The shard to sweep.
            entries_max: Maximum number of records to examine per step.
            log_bytes_max: Size limit of the log, which is also the budget for removed tasks.
        """
        self._shard = shard
        self._trimmer = Trimmer(log_bytes_max)
        self._freed_max = min(FREED_BYTES, log_bytes_max)
        self._entries_max = self._stride = entries_max
        self._entry: int | None = None  #: next retained entry to scan
        self._body: int | None = None  #: next copied body to scan, after the entries
        self._live_count = 0  #: live messages outside the log at the last full scan
        self._before = 0  #: last compacted index at the last `scan_newly_compacted`
        self._applied = 0  #: applied index at the last `check_garbage_threshold`
        self._reach = 0  #: highest live survivor ID beyond the compacted part of the log
        self._ahead = 0  #: ID of a copied body that is newer than the applied index
        self._freed = 0  #: the state machine's `freed_bytes` at the last full scan
        self._released: list[int] = []  #: sorted indices of entries to examine first
        self._is_released_next = False
        self.is_urgent = self.is_critical = False  #: see `Maintenance.set_urgency`
        self.start_full_scan()  # sweep progress is not persisted across restarts

    @property
    def has_work(self) -> bool:
        """Whether the sweeper has records left to examine."""
        return self._is_in_pass or bool(self._released)

    @property
    def _is_in_pass(self) -> bool:
        return self._entry is not None or self._body is not None

    def start_full_scan(self) -> None:
        """Start a full scan of all retained log entries and all bodies copied out of them."""
        self._before = self._shard.storage.first_index() - 1
        self._entry = self._body = 0
        self._trimmer.restart()
        self._freed = self._shard.machine.freed_bytes
        self._live_count = self._count(0, self._end)

    def scan_newly_compacted(self) -> None:
        """Schedule a scan of the entries that have been compacted since the last call."""
        before = self._shard.storage.first_index() - 1
        if before > self._before:
            if self._entry is None:
                self._entry = self._before + 1
            end, self._before = self._end, before
            self._live_count += self._count(end, self._end)

    def check_garbage_threshold(self) -> None:
        """Start a full scan if enough messages have been deleted since the last one."""
        applied = self._shard.applied
        quiet, self._applied = applied == self._applied, applied
        released = self._shard.machine.take_released(keep_tracking=self.is_urgent)
        if released:
            kept = (index for index in released if index <= self._before)
            self._released = sorted({*self._released, *kept})[:RELEASED_MAX]
        if self._is_in_pass and not self.is_urgent:
            return
        died = self._live_count - self._count(0, self._end)
        died_enough = died * (IDLE_SCAN_DIVISOR if quiet else BUSY_SCAN_DIVISOR) >= self._live_count
        is_known = self._ahead and self._ahead <= self._last_applied_id
        freed = self._shard.machine.freed_bytes - self._freed
        is_wanted = is_known or (self.is_urgent and (died or freed))
        is_due = (died and died_enough) or freed >= self._freed_max
        if is_due or (is_wanted and not self._is_in_pass):
            self.start_full_scan()

    def step(self) -> SweepWrite:
        """Examine the next batch of records and return the resulting changes."""
        swept = SweepWrite([], [], [])
        self._is_released_next = not self._is_released_next
        if self._released and (self._is_released_next or not self._is_in_pass):
            self._sweep_released(swept)
        elif self._entry is not None:
            self._entry = self._sweep_entries(self._entry, swept)
        elif self._body is not None:
            self._body = self._sweep_survivors(self._body, swept)
        return swept

    def _sweep_released(self, swept: SweepWrite) -> None:
        first = self._released[0]
        entry = self._sweep_entries(first, swept)
        body = self._sweep_survivors(c.command_id(first, 0), swept)
        end = self._before + 1
        reached = min(entry or end, end if body is None else c.index_of(body))
        del self._released[: max(1, bisect_left(self._released, reached))]

    @property
    def _last_applied_id(self) -> int:
        """The highest command ID that the state machine could have applied so far."""
        return c.last_id(self._shard.applied)

    @property
    def _end(self) -> int:
        """An exclusive upper bound on the IDs in retained entries and copied bodies."""
        return max(c.command_id(self._before + 1, 0), self._reach + 1)

    def _count(self, first: int, end: int) -> int:
        """Return the number of live messages with IDs in [first, end)."""
        return self._shard.machine.count_between(first, end - 1) if first < end else 0

    # --- entries --------------------------------------------------------------------------

    def _sweep_entries(self, low: int, swept: SweepWrite) -> int | None:
        """Sweep retained entries starting at `low`. Return the next index, or None when done."""
        storage = self._shard.storage
        # `_stride` is the number of entries to list. It shrinks when the previous step found mostly
        # live entries, to avoid listing entries that this step would not reach.
        indices = storage.kept_entries(low, self._stride)
        if not indices:
            return None
        indices = self._limit_batch(indices, c.command_id(1, 0))
        machine = self._shard.machine
        span = c.command_id(indices[0], 0), c.command_id(indices[-1] + 1, 0) - 1
        ids, removed = machine.ids_between(*span), machine.removed_between(*span)
        at = copied = weighed = 0
        copy_max = CRITICAL_COPY_BYTES_MAX if self.is_critical else COPY_BYTES_MAX
        for index in indices:
            # Skip the IDs of bodies that were copied out of entries that no longer exist.
            at = bisect_left(ids, c.command_id(index, 0), at)
            end = bisect_left(ids, c.command_id(index + 1, 0), at)
            if end == at:
                swept.drop_entries.append(index)
                continue
            if copied > copy_max or weighed == MEASURED_ENTRIES_MAX:
                self._stride = min(self._entries_max, MEASURED_ENTRIES_MAX)
                return index
            size, kept, trimmable = self._measure_entry(index, ids[at:end], removed)
            weighed += 1
            is_too_large = self.is_critical and sum(kept) > copy_max
            is_wanted = 2 * sum(kept) < size and not is_too_large
            if is_wanted and _fit_in_entry(kept, size, storage.page_bytes):
                self._copy_out(index, ids[at:end], removed, swept)
                copied += sum(kept) + sum(trimmable)
            at = end
        if weighed < len(indices) // 2:
            self._stride = self._entries_max
        return indices[-1] + 1

    def _measure_entry(
        self, index: int, ids: array[int], removed: set[int]
    ) -> tuple[int, list[int], list[int]]:
        """Return the sizes of an entry, of its bodies to keep whole and of its large removed tasks.

        All sizes are in bytes. An entry that is entirely live counts as one body.
        """
        storage = self._shard.storage
        head = storage.entry_bytes(index, HEAD_BYTES)
        try:
            start = c.table_bytes(head)
        except c.BatchError:
            storage.entry(index)  # raises an error that identifies the corrupt record
            raise
        if len(head) < start:
            head = storage.entry_bytes(index, start)
        ends = c.command_ends(head)
        size = start + (ends[-1] if ends else 0)
        if len(ids) == len(ends) and not removed:
            return size, [size], []
        sizes = [ends[at] - (ends[at - 1] if at else 0) for at in map(c.offset_of, ids)]
        kept: list[int] = []
        trimmable: list[int] = []
        for id, each in zip(ids, sizes, strict=True):
            (trimmable if each > SMALL_BYTES and id in removed else kept).append(each)
        return size, kept, trimmable

    def _copy_out(
        self, index: int, ids: array[int], removed: Container[int], swept: SweepWrite
    ) -> None:
        # Read the entry with verification, because the copies get new checksums that would mask
        # corruption.
        data = self._shard.storage.entry(index).data
        batch, copies = c.Batch(data), []
        for id in ids:
            body = bytes(batch.command(c.offset_of(id)))
            copies.append((id, self._trimmer.trim(id, body) if id in removed else body))
        # Trimming may have left the removed tasks whole.
        sizes = (len(body) for _, body in copies)
        if _fit_in_entry(sizes, len(data), self._shard.storage.page_bytes):
            swept.bodies.extend(copies)
            swept.drop_entries.append(index)

    # --- survivors ------------------------------------------------------------------------

    def _sweep_survivors(self, low: int, swept: SweepWrite) -> int | None:
        """Sweep the copied bodies, starting at ID `low`. Return the next ID, or None when done."""
        found = self._shard.storage.body_ids(low, self._entries_max)
        ids = [id for id in found if id <= self._last_applied_id]
        if not ids:
            # A body that arrived with a snapshot can be newer than the state machine, which cannot
            # yet determine whether it is still needed.
            self._ahead = found[0] if found else 0
            return None
        ids = self._limit_batch(ids, 1)
        living = self._shard.machine.ids_between(ids[0], ids[-1])
        removed = self._shard.machine.removed_between(ids[0], ids[-1])
        at = read = 0
        for id in ids:
            if read > COPY_BYTES_MAX:
                return id
            if id in removed:
                read += self._trim_survivor(id, swept)
            at = bisect_left(living, id, at)
            if at == len(living) or living[at] != id:
                swept.drop_bodies.append(id)
            elif id >= self._end:
                # This body arrived with a snapshot and lies beyond the compacted part of the log.
                end, self._reach = self._end, id
                self._live_count += self._count(end, self._end)
        return ids[-1] + 1

    def _trim_survivor(self, id: int, swept: SweepWrite) -> int:
        """Trim the stored body of a removed task if that saves space. Return the bytes read."""
        body = self._shard.storage.body(id)
        assert body is not None, id
        if len(trimmed := self._trimmer.trim(id, body)) < len(body):
            swept.bodies.append((id, trimmed))
        return len(body)

    # --- live messages --------------------------------------------------------------------

    def _limit_batch(self, places: list[int], ids_each: int) -> list[int]:
        """Shorten a list of entry indices or body IDs to cover at most `IDS_MAX` live messages.

        At least one record is always returned. `ids_each` is the size of the ID range that one
        record covers.
        """
        count = self._shard.machine.count_between
        first = places[0] * ids_each
        while len(places) > 1 and count(first, (places[-1] + 1) * ids_each - 1) > IDS_MAX:
            places = places[: len(places) // 2]
        return places
