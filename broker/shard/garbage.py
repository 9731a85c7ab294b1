"""Removes the data of dead messages from a shard's disk (garbage collection).

kept entry   no message in it is alive: dropped . half of its bytes or more are alive: stays
                 less: the living bodies are copied out, and the entry is dropped
    survivor     a body that was copied out: dropped when its message is dead
    removed task trimmed in either place: see `trimming.py`

    AT REST --- the log's beginning has moved ---> looking at the entries passed ---> AT REST
    AT REST --- enough has died since ---> looking at all entries, then all survivors -+

The sweeper keeps nothing in memory for a message or an entry. It asks the machine which ids are
alive, by ranges of ids. Now and then it counts the living messages, to see whether enough have
died. It looks at all records only after a fixed part of the messages has died. So each dead
message costs a bounded number of looks at records.

That is too late for a node that is short of space: a quarter of a large backlog takes hours. Then
the machines report the entries of consumed messages, and every other step examines those.
"""

from __future__ import annotations

from array import array
from bisect import bisect_left
from collections.abc import Container
from typing import NamedTuple

from broker.shard.contract import RELEASED_MAX
from broker.shard.shard import Shard
from broker.shard.trimming import SMALL_BYTES, Trimmer
from broker.wire import commands as c

DIED_IN_TRAFFIC = 4
"""The sweeper looks at all records when one in so many messages has died,"""
DIED_IN_QUIET = 16
"""... or one in so many, if no entries are being applied."""

FREED_BYTES = 32 << 20
"""... or when so many bytes of the history or of removed tasks have gone, however few they are."""

COPY_BYTES_MAX = 1 << 20
"""Bytes of bodies copied out in one step. The bodies of one entry always fit."""
CRITICAL_COPY_BYTES_MAX = 64 << 10
"""The same when almost no space is left. Entries with more living bytes stay. Not copying at all
would let one small result keep a large dead entry."""
WEIGHED_MAX = 64
"""Entries with living messages that one step reads. Each may have to come from the disk."""
HEAD_BYTES = 2048
"""Bytes of an entry to read first. They hold the table of a few hundred commands."""
IDS_MAX = 1 << 16
"""Living messages to ask for in one step, or those of one entry."""


class SweepWrite(NamedTuple):
    """What one step writes: fields of a `GroupWrite`."""

    drop_entries: list[int]
    bodies: list[tuple[int, bytes]]
    drop_bodies: list[int]


class Sweeper:
    """Removes dead data from one shard, step by step."""

    def __init__(self, shard: Shard, *, entries_max: int, log_bytes_max: int = FREED_BYTES) -> None:
        """entries_max: how many records one step looks at.

        log_bytes_max: removed tasks may take as much space as the log.
        """
        self._shard = shard
        self._trimmer = Trimmer(log_bytes_max)
        self._freed_max = min(FREED_BYTES, log_bytes_max)
        self._entries_max = self._stride = entries_max
        self._entry: int | None = None  #: the next kept entry to look at
        self._body: int | None = None  #: the next survivor to look at, after the entries
        self._living = 0  #: living messages in kept entries and survivors at the last full look
        self._before = 0  #: the log's beginning at the last `notice`
        self._applied = 0  #: the applied index at the last `compare`
        self._reach = 0  #: the highest living survivor that is not before the log's beginning
        self._ahead = 0  #: a survivor that the machine did not know yet
        self._freed = 0  #: the machine's `freed_bytes` at the last full look
        self._released: list[int] = []  #: entries to examine first, ascending
        self._is_released_next = False
        self.is_urgent = self.is_critical = False  #: see `Maintenance.set_urgency`
        self.look_at_all()  # no record says how far the last sweep came

    @property
    def looking(self) -> bool:
        """Return whether a step would do anything."""
        return self._is_in_pass or bool(self._released)

    @property
    def _is_in_pass(self) -> bool:
        return self._entry is not None or self._body is not None

    def look_at_all(self) -> None:
        """Begin to look at all records."""
        self._before = self._shard.storage.first_index() - 1
        self._entry = self._body = 0
        self._trimmer.restart()
        self._freed = self._shard.machine.freed_bytes
        self._living = self._count(0, self._end)

    def notice(self) -> None:
        """Look at the entries that the log's beginning has passed since the last call."""
        before = self._shard.storage.first_index() - 1
        if before > self._before:
            if self._entry is None:
                self._entry = self._before + 1
            end, self._before = self._end, before
            self._living += self._count(end, self._end)

    def compare(self) -> None:
        """Begin to look at all records if enough messages have died since the last time."""
        applied = self._shard.applied
        quiet, self._applied = applied == self._applied, applied
        released = self._shard.machine.take_released(keep_tracking=self.is_urgent)
        if released:
            kept = (index for index in released if index <= self._before)
            self._released = sorted({*self._released, *kept})[:RELEASED_MAX]
        if self._is_in_pass and not self.is_urgent:
            return
        died = self._living - self._count(0, self._end)
        died_enough = died * (DIED_IN_QUIET if quiet else DIED_IN_TRAFFIC) >= self._living
        is_known = self._ahead and self._ahead <= self._known
        freed = self._shard.machine.freed_bytes - self._freed
        is_wanted = is_known or (self.is_urgent and (died or freed))
        is_due = (died and died_enough) or freed >= self._freed_max
        if is_due or (is_wanted and not self._is_in_pass):
            self.look_at_all()

    def step(self) -> SweepWrite:
        """Look at the next few records."""
        swept = SweepWrite([], [], [])
        self._is_released_next = not self._is_released_next
        if self._released and (self._is_released_next or not self._is_in_pass):
            self._sweep_released(swept)
        elif self._entry is not None:
            self._entry = self._look_at_entries(self._entry, swept)
        elif self._body is not None:
            self._body = self._look_at_survivors(self._body, swept)
        return swept

    def _sweep_released(self, swept: SweepWrite) -> None:
        first = self._released[0]
        entry = self._look_at_entries(first, swept)
        body = self._look_at_survivors(c.command_id(first, 0), swept)
        end = self._before + 1
        reached = min(entry or end, end if body is None else c.index_of(body))
        del self._released[: max(1, bisect_left(self._released, reached))]

    @property
    def _known(self) -> int:
        """Return the highest id that the machine can know."""
        return c.last_id(self._shard.applied)

    @property
    def _end(self) -> int:
        """Return the first id after those of kept entries and survivors."""
        return max(c.command_id(self._before + 1, 0), self._reach + 1)

    def _count(self, first: int, end: int) -> int:
        """Return the number of living messages from `first` on, before `end`."""
        return self._shard.machine.count_between(first, end - 1) if first < end else 0

    # --- entries --------------------------------------------------------------------------

    def _look_at_entries(self, low: int, swept: SweepWrite) -> int | None:
        """Examine some kept entries from `low` on. Return where to continue; None at the end."""
        storage = self._shard.storage
        # If the last step found much alive, this one reads fewer entries, and none that it does not
        # need.
        indices = storage.kept_entries(low, self._stride)
        if not indices:
            return None
        indices = self._few(indices, c.command_id(1, 0))
        machine = self._shard.machine
        span = c.command_id(indices[0], 0), c.command_id(indices[-1] + 1, 0) - 1
        ids, removed = machine.ids_between(*span), machine.removed_between(*span)
        at = copied = weighed = 0
        copy_max = CRITICAL_COPY_BYTES_MAX if self.is_critical else COPY_BYTES_MAX
        for index in indices:
            # Between two kept entries there may be dropped entries that have left survivors.
            at = bisect_left(ids, c.command_id(index, 0), at)
            end = bisect_left(ids, c.command_id(index + 1, 0), at)
            if end == at:
                swept.drop_entries.append(index)
                continue
            if copied > copy_max or weighed == WEIGHED_MAX:
                self._stride = min(self._entries_max, WEIGHED_MAX)
                return index
            size, living, trimmable = self._weigh(index, ids[at:end], removed)
            weighed += 1
            kept = living - trimmable
            if 2 * kept < size and not (self.is_critical and kept > copy_max):
                self._copy_out(index, ids[at:end], removed, swept)
                copied += living
            at = end
        if weighed < len(indices) // 2:
            self._stride = self._entries_max
        return indices[-1] + 1

    def _weigh(self, index: int, ids: array[int], removed: set[int]) -> tuple[int, int, int]:
        """Return the bytes of the entry, of its living messages, and of its large removed tasks."""
        storage = self._shard.storage
        head = storage.entry_bytes(index, HEAD_BYTES)
        try:
            start = c.table_bytes(head)
        except c.BatchError:
            storage.entry(index)  # raises an error that names the damaged record
            raise
        if len(head) < start:
            head = storage.entry_bytes(index, start)
        ends = c.command_ends(head)
        size = start + (ends[-1] if ends else 0)
        if len(ids) == len(ends) and not removed:
            return size, size, 0
        sizes = [ends[at] - (ends[at - 1] if at else 0) for at in map(c.offset_of, ids)]
        large = (each for id, each in zip(ids, sizes, strict=True) if id in removed)
        living = size if len(ids) == len(ends) else sum(sizes)
        return size, living, sum(each for each in large if each > SMALL_BYTES)

    def _copy_out(
        self, index: int, ids: array[int], removed: Container[int], swept: SweepWrite
    ) -> None:
        # Check the entry first: each copy gets a new checksum, which must not hide damage.
        batch = c.Batch(self._shard.storage.entry(index).data)
        for id in ids:
            body = bytes(batch.command(c.offset_of(id)))
            swept.bodies.append((id, self._trimmer.trim(id, body) if id in removed else body))
        swept.drop_entries.append(index)

    # --- survivors ------------------------------------------------------------------------

    def _look_at_survivors(self, low: int, swept: SweepWrite) -> int | None:
        """Examine some survivors from `low` on. Return where to continue; None at the end."""
        found = self._shard.storage.body_ids(low, self._entries_max)
        ids = [id for id in found if id <= self._known]
        if not ids:
            # This survivor came with a snapshot. The machine cannot say yet whether its message is
            # alive.
            self._ahead = found[0] if found else 0
            return None
        ids = self._few(ids, 1)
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
                # This survivor came for a snapshot beyond the log's present beginning.
                end, self._reach = self._end, id
                self._living += self._count(end, self._end)
        return ids[-1] + 1

    def _trim_survivor(self, id: int, swept: SweepWrite) -> int:
        """Replace the body of a removed task if that saves space. Return the bytes read."""
        body = self._shard.storage.body(id)
        assert body is not None, id
        if len(trimmed := self._trimmer.trim(id, body)) < len(body):
            swept.bodies.append((id, trimmed))
        return len(body)

    # --- the living -----------------------------------------------------------------------

    def _few(self, places: list[int], ids_each: int) -> list[int]:
        """Return the first of these records, with at most `IDS_MAX` living messages in them.

        A single record may have more. ids_each: how many ids one of `places` stands for.
        """
        count = self._shard.machine.count_between
        first = places[0] * ids_each
        while len(places) > 1 and count(first, (places[-1] + 1) * ids_each - 1) > IDS_MAX:
            places = places[: len(places) // 2]
        return places
