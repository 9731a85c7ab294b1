"""The on-disk storage of a single group, as read by the Raft core and the broker."""

from array import array
from collections.abc import Sequence
from contextlib import AbstractContextManager
from typing import Protocol

import msgspec

from raftlog.entry_cache import EntryCache
from raftlog.errors import Compacted, SnapshotUnavailable, Unavailable
from raftlog.group_state import GroupState
from raftlog.messages import Entry, HardState, Membership, Snapshot
from raftlog.record import (
    NO_CHAIN,
    DecodedRecord,
    body_key,
    chunk_key,
    encode_record,
    entry_key,
    group_key,
    seal,
)
from raftlog.storage import limit_size
from raftlog.store.journal import Journal
from raftlog.store.journal_record import LOG, STATE, Put
from raftlog.store.records import Records, Txn, delete_record, put_record
from raftlog.store_errors import CorruptRecord, RecordLocation
from raftlog.write import GroupWrite, Mark, check_write

_encode = msgspec.msgpack.encode


class StoreReader(Protocol):
    """The subset of the store that `LmdbGroup` uses."""

    @property
    def records(self) -> Records:
        """The store's LMDB databases."""

    @property
    def page_bytes(self) -> int:
        """The page size of the LMDB file."""

    @property
    def tail(self) -> EntryCache:
        """Cache of recently written entries."""

    @property
    def reads(self) -> EntryCache:
        """Cache of recently read entries."""

    @property
    def journal(self) -> Journal:
        """The write-ahead journal, which holds the entries that are not yet in LMDB."""

    def begin_lmdb_read(self) -> AbstractContextManager[Txn]:
        """Open an LMDB read transaction that excludes unmerged journal writes."""


class WritePlan(msgspec.Struct, frozen=True):
    """A validated and encoded `GroupWrite` that is ready to be stored."""

    group: LmdbGroup
    write: GroupWrite
    state: GroupState
    records: list[tuple[bytes, bytes]]
    gone: range  #: indices of truncated entries whose records must be deleted

    @property
    def only_appends(self) -> bool:
        """Whether the write contains only a hard state and entries appended at the end."""
        return not self.gone and not any(self.write[3:])

    def puts(self) -> list[Put]:
        """Return the records of an append-only write: its entries and the group state."""
        puts = [Put(LOG, key, record) for key, record in self.records]
        key = group_key(self.group.number)
        puts.append(Put(STATE, key, seal(key, _encode(self.state))))
        return puts


class LmdbGroup:
    """The LMDB-backed `GroupStorage` of one Raft group.

    To write to the group, `LmdbStore` calls `plan`, `put` and `apply_to_memory` in that order.
    """

    __slots__ = (
        "_linked",
        "_read",
        "_sizes",
        "_store",
        "_tail",
        "log_bytes",
        "merged_index",
        "number",
        "page_bytes",
        "state",
    )

    def __init__(
        self, store: StoreReader, number: int, state: GroupState, sizes: Sequence[int]
    ) -> None:
        """Initialize the group. Use `LmdbStore.group` instead of calling this directly.

        `sizes` lists the data size of each log entry.
        """
        self.number = number
        self.page_bytes = store.page_bytes
        self.state = state  #: the current durable state
        self.merged_index = state.last_index  #: later entries are only in the journal
        self.log_bytes = sum(sizes)  #: total data size of the uncompacted entries
        self._sizes = array("I", sizes)  # data size of each uncompacted entry
        self._store = store
        self._linked = (0, 0)  # (index, chain) of the last record read, to verify the next
        self._tail = store.tail.group_entries(number)
        self._read = store.reads.group_entries(number)

    @property
    def incarnation(self) -> int:
        return self.state.incarnation

    # --- Storage -------------------------------------------------------------------------

    def initial_state(self) -> tuple[HardState, Membership]:
        return self.state.hard_state, self.state.membership

    def entries(self, low: int, high: int, max_bytes: int) -> list[Entry]:
        self._check(low)
        if low >= high or high > self.state.last_index + 1:
            raise Unavailable(
                f"entries [{low}, {high}) are out of range (last index {self.state.last_index})"
            )
        found: list[Entry] = []
        size = 0
        tail, read = self._tail, self._read
        for index in range(low, high):
            entry = tail.get(index) or read.get(index)
            if entry is None:
                found += [
                    record.entry for record in self._from_disk(range(index, high), max_bytes - size)
                ]
                break
            size += len(entry.data)
            if size > max_bytes and found:
                break
            found.append(entry)
        return limit_size(found, max_bytes)

    def term(self, index: int) -> int:
        state = self.state
        if index == state.before_index:
            return state.before_term
        self._check(index)
        return self.entry(index).term

    def first_index(self) -> int:
        return self.state.before_index + 1

    def last_index(self) -> int:
        return self.state.last_index

    def snapshot(self) -> Snapshot:
        state = self.state
        if state.checkpoint_index:
            return Snapshot(state.checkpoint_index, state.checkpoint_term, state.membership)
        if not state.membership.voters:
            raise SnapshotUnavailable("this node has not received the group's membership yet")
        return Snapshot(0, 0, state.membership)

    # --- GroupStorage --------------------------------------------------------------------

    def entry(self, index: int, *, cache: bool = True) -> Entry:
        entry = self._tail.get(index) or self._read.get(index)
        if entry is not None:
            return entry
        kept = self._is_kept(index)
        if index > self.merged_index:
            return self._from_journal(index).entry
        with self._store.begin_lmdb_read() as txn:
            record = self._store.records.entry(txn, self.number, self.state.edition, index)
        if record is None:
            raise self._missing_entry_error(index, kept=kept)
        if cache:
            self._store.reads.add(self.number, record.entry)
        return record.entry

    def entry_bytes(self, index: int, bytes_max: int) -> bytes:
        entry = self._tail.get(index) or self._read.get(index)
        if entry is not None:
            return entry.data[:bytes_max]
        kept = self._is_kept(index)
        if index > self.merged_index:
            return self._from_journal(index).entry.data[:bytes_max]
        with self._store.begin_lmdb_read() as txn:
            data = self._store.records.entry_data(
                txn, self.number, self.state.edition, index, bytes_max
            )
        if data is None:
            raise self._missing_entry_error(index, kept=kept)
        return data

    def kept_entries(self, low: int, limit: int) -> list[int]:
        state = self.state
        with self._store.begin_lmdb_read() as txn:
            return self._store.records.entry_indices(
                txn, self.number, state.edition, low, state.before_index, limit
            )

    def body(self, id: int) -> bytes | None:
        with self._store.begin_lmdb_read() as txn:
            return self._store.records.body(txn, self.number, self.state.incarnation, id)

    def body_ids(self, low: int, limit: int) -> list[int]:
        with self._store.begin_lmdb_read() as txn:
            return self._store.records.body_ids(
                txn, self.number, self.state.incarnation, low, limit
            )

    @property
    def checkpoint(self) -> Mark | None:
        return self.state.checkpoint

    def chunk(self, number: int, index: int | None = None) -> bytes:
        state = self.state
        whole = state.checkpoint_index
        if index is None:
            index = whole
        if index < whole:
            raise Compacted(
                f"the checkpoint at {index} was superseded by the checkpoint at {whole}"
            )
        with self._store.begin_lmdb_read() as txn:
            data = self._store.records.chunk(txn, self.number, index, number)
        if data is not None:
            return data
        if index == whole and whole and number < state.checkpoint_chunks:
            place = RecordLocation("checkpoint", self.number, number, index)
            raise CorruptRecord(self._store.records.path, place, "it is missing")
        raise Unavailable(f"the checkpoint at {index} has no chunk {number}")

    def chunks_of(self, index: int) -> int:
        if index < self.state.checkpoint_index:
            return 0
        with self._store.begin_lmdb_read() as txn:
            count = 0
            for number in self._store.records.chunk_numbers(txn, self.number, index):
                if number != count:
                    break
                count += 1
            return count

    # --- disk reads ----------------------------------------------------------------------

    def _from_journal(self, index: int) -> DecodedRecord:
        key = entry_key(self.number, self.state.edition, index)
        record = self._store.journal.entry_record(key)
        return self._store.records.decode_entry(key, self.number, index, record)

    def _from_disk(self, indices: range, bytes_max: int) -> list[DecodedRecord]:
        """Read the log records at `indices`, stopping once `bytes_max` is exceeded.

        Consecutively read records must be linked by their chain checksums, which verifies that all
        entries replayed at startup belong to the same log.
        """
        found: list[DecodedRecord] = []
        size = 0
        records, edition = self._store.records, self.state.edition
        with self._store.begin_lmdb_read() as txn:
            for index in indices:
                if index > self.merged_index:
                    record = self._from_journal(index)
                else:
                    record = records.require_entry(txn, self.number, edition, index)
                self._verify_chain(index, record)
                found.append(record)
                size += len(record.entry.data)
                if size > bytes_max:
                    break
        return found

    def _verify_chain(self, index: int, record: DecodedRecord) -> None:
        state, (before, chain) = self.state, self._linked
        if index == state.before_index + 1:
            before, chain = state.before_index, state.before_chain
        if index == before + 1 and record.previous != chain:
            place = RecordLocation("log", self.number, index)
            raise CorruptRecord(
                self._store.records.path, place, f"it does not follow entry {index - 1}"
            )
        self._linked = (index, record.chain)

    def _is_kept(self, index: int) -> bool:
        """Return whether `index` is compacted. Raise `Unavailable` if it is beyond the log."""
        if index > self.state.last_index:
            raise Unavailable(
                f"entry {index} is beyond the end of the log (last index {self.state.last_index})"
            )
        return index <= self.state.before_index

    def _missing_entry_error(self, index: int, *, kept: bool) -> Compacted | CorruptRecord:
        if kept:
            return Compacted(f"entry {index} was compacted (first index {self.first_index()})")
        return CorruptRecord(
            self._store.records.path, RecordLocation("log", self.number, index), "it is missing"
        )

    def _check(self, index: int) -> None:
        """Raise `Compacted` or `Unavailable` if this log has no entry at `index`."""
        if index <= self.state.before_index:
            raise Compacted(f"entry {index} was compacted (first index {self.first_index()})")
        if index > self.state.last_index:
            raise Unavailable(
                f"entry {index} is beyond the end of the log (last index {self.state.last_index})"
            )

    # --- for the store -------------------------------------------------------------------

    def plan(self, write: GroupWrite) -> WritePlan:
        """Validate and encode a `GroupWrite`. An invalid one is a bug and fails an assertion."""
        old = self.state
        check_write(write, old.extent)
        state = msgspec.structs.replace(
            old,
            hard_state=write.hard_state or old.hard_state,
            writes=old.writes + write.is_binding(old.hard_state),
        )
        mark = write.install or write.mark
        self._check_mark(write, mark)
        if write.install is not None:
            state = state_after_snapshot(state, write.install)
        state, records, chains, gone = self._append(state, write.entries)
        if mark is not None and mark.index:
            state = msgspec.structs.replace(
                state,
                membership=mark.membership,
                checkpoint_index=mark.index,
                checkpoint_term=mark.term,
                checkpoint_chunks=mark.chunks,
            )
        to = write.compact_to
        if to is not None and to != state.before_index:
            term, chain = chains.get(to) or self._read_term_and_chain(to)
            state = msgspec.structs.replace(
                state, before_index=to, before_term=term, before_chain=chain
            )
        return WritePlan(self, write, state, records, gone)

    def _append(
        self, state: GroupState, entries: Sequence[Entry]
    ) -> tuple[GroupState, list[tuple[bytes, bytes]], dict[int, tuple[int, int]], range]:
        """Encode appended entries.

        Return the new state, the records, the (term, chain) of each entry by index, and the range
        of truncated indices.
        """
        records: list[tuple[bytes, bytes]] = []
        chains: dict[int, tuple[int, int]] = {}
        if not entries:
            return state, records, chains, range(0)
        first, last, chain = entries[0].index, state.last_index, state.last_chain
        if first <= last:
            before = state.before_index
            chain = (
                state.before_chain
                if first - 1 == before
                else self._read_term_and_chain(first - 1)[1]
            )
        for entry in entries:
            key = entry_key(self.number, state.edition, entry.index)
            record, chain = encode_record(key, entry, chain)
            records.append((key, record))
            chains[entry.index] = entry.term, chain
        end = entries[-1].index
        state = msgspec.structs.replace(state, last_index=end, last_chain=chain)
        return state, records, chains, range(first, last + 1)

    def _read_term_and_chain(self, index: int) -> tuple[int, int]:
        (record,) = self._from_disk(range(index, index + 1), 0)
        return record.entry.term, record.chain

    def _check_mark(self, write: GroupWrite, mark: Mark | None) -> None:
        if mark is None:
            return
        there = {number for index, number, _ in write.chunks if index == mark.index}
        with self._store.begin_lmdb_read() as txn:
            there.update(self._store.records.chunk_numbers(txn, self.number, mark.index))
        assert there.issuperset(range(mark.chunks)), f"some chunks of {mark} are missing"
        if write.mark is not None:
            terms = {entry.index: entry.term for entry in write.entries}
            term = terms.get(mark.index)
            assert mark.term == (self.term(mark.index) if term is None else term), mark

    def put(self, txn: Txn, plan: WritePlan) -> None:
        """Write the records of `plan` in the transaction `txn`."""
        number, write, state = self.number, plan.write, plan.state
        store = self._store.records
        for index in plan.gone:
            delete_record(txn, store.log, entry_key(number, state.edition, index))
        for key, record in plan.records:
            put_record(txn, store.log, key, record)
        for index, count, data in write.chunks:
            key = chunk_key(number, index, count)
            put_record(txn, store.checkpoint, key, seal(key, data))
        for index in write.drop_entries:
            delete_record(txn, store.log, entry_key(number, state.edition, index))
        for id, data in write.bodies:
            key = body_key(number, state.incarnation, id)
            put_record(txn, store.messages, key, seal(key, data))
        for id in write.drop_bodies:
            delete_record(txn, store.messages, body_key(number, state.incarnation, id))
        store.put_state(txn, number, _encode(state))

    def apply_to_memory(self, plan: WritePlan) -> None:
        """Update the in-memory state and caches after `plan` has become durable."""
        old, write, entries = self.state, plan.write, plan.write.entries
        tail, reads, number = self._store.tail, self._store.reads, self.number
        self.state = plan.state
        if write.install is not None or plan.gone:
            self._linked = (0, 0)  # previously read records may have been overwritten
        before = old.before_index
        if write.install is not None:
            tail.invalidate_from(number, 0, old.last_index)
            reads.invalidate_from(number, 0, old.last_index)
            self._forget_sizes(0, len(self._sizes))
            before = write.install.index
        if entries:
            if plan.gone:
                tail.invalidate_from(number, plan.gone.start, old.last_index)
                reads.invalidate_from(number, plan.gone.start, old.last_index)
                self._forget_sizes(plan.gone.start - before - 1, len(self._sizes))
            sizes = [len(entry.data) for entry in entries]
            self._sizes.extend(sizes)
            self.log_bytes += sum(sizes)
        if compacted := plan.state.before_index - before:
            self._forget_sizes(0, compacted)
        for entry in entries:
            tail.add(number, entry)
        for index in write.drop_entries:
            tail.invalidate(number, index)
            reads.invalidate(number, index)

    def _forget_sizes(self, low: int, high: int) -> None:
        self.log_bytes -= sum(self._sizes[low:high])
        del self._sizes[low:high]


def state_after_snapshot(state: GroupState, mark: Mark) -> GroupState:
    """Return the group state after installing a snapshot, with a new log edition."""
    return msgspec.structs.replace(
        state,
        before_index=mark.index,
        before_term=mark.term,
        before_chain=NO_CHAIN,
        last_index=mark.index,
        last_chain=NO_CHAIN,
        membership=mark.membership,
        edition=state.edition + 1,
    )
