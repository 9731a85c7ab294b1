"""Offline repair of corrupt records, using replacements verified against local checksums.

A replacement log entry is encoded with the checksum of the preceding entry. It is accepted if that
reproduces the checksum stored in the next entry or in the group state. If a neighbor is missing or
corrupt, the `previous` and `chain` fields of the corrupt record itself are used. A range of
adjacent corrupt entries can be repaired together if the checksums match at both ends.

A replacement message body or checkpoint chunk is accepted if it matches the checksum in the corrupt
record, or if it equals the stored data and only the checksum is corrupt.

A 32-bit checksum is sufficient because the replacement comes from a replica: it is either identical
or from an unrelated log. The checksum does not need to resist forgery.
"""

import os
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path

import lmdb

from raftlog.group_state import GroupState, Identity
from raftlog.messages import Entry
from raftlog.record import (
    SEAL_BYTES,
    DecodedRecord,
    body_key,
    chunk_key,
    encode_record,
    entry_key,
    group_key,
    seal,
    stored_chains,
    stored_crc,
)
from raftlog.store.environment import (
    DATA_FILE,
    check_file_meta_pages,
    clear_failed_commit,
    commit,
    lock_existing_directory,
)
from raftlog.store.journal import put_all
from raftlog.store.offline_journal import open_stopped, read_unmerged_puts
from raftlog.store.records import DISK_KEY, Records, Txn, put_record, read_record
from raftlog.store_errors import (
    CorruptRecord,
    RecordLocation,
    RepairRefused,
    StoreCorrupt,
    StoreFailed,
)


class Repair:
    """A stopped node's data directory, opened for repair.

    Each repair is durable by the time its method returns.
    """

    __slots__ = ("_env", "_records")

    def __init__(self, env: lmdb.Environment, records: Records) -> None:
        """Wrap an open directory. Use `open_repair` instead of calling this directly."""
        self._env = env
        self._records = records

    @property
    def identity(self) -> Identity:
        """The owner of the directory. Raises `CorruptRecord` if it is unreadable."""
        with self._env.begin() as txn:
            return self._records.identity(txn)

    @property
    def disk_id(self) -> bytes:
        """The directory's random disk ID, or b"" if its format is too old to have one."""
        with self._env.begin() as txn:
            return self._records.meta_value(txn, DISK_KEY) or b""

    def incarnation(self, group: int) -> int:
        """Return a group's incarnation number, which distinguishes groups that reuse an ID.

        Raise `RepairRefused` if the group's state is unreadable.
        """
        with self._env.begin() as txn:
            return self._state(txn, group).incarnation

    def repair_entry(self, group: int, index: int, entry: Entry) -> None:
        """Repair one entry. Raise `RepairRefused` if the replacement cannot be verified."""
        if entry.index != index:
            raise RepairRefused(f"the replacement for entry {index} is entry {entry.index}")
        self.repair_entries(group, [entry])

    def repair_entries(self, group: int, entries: Sequence[Entry]) -> None:
        """Repair a range of consecutive entries, all of which must be corrupt or missing.

        Raise `RepairRefused`, and change nothing, if the replacements cannot be verified.
        """
        if not entries or any(
            entry.index != index for index, entry in enumerate(entries, entries[0].index)
        ):
            raise RepairRefused("the replacement entries are not consecutive")
        self._commit(lambda txn: self._put_entries(txn, group, entries))

    def repair_body(self, group: int, id: int, data: bytes) -> None:
        """Repair a message body. Raise `RepairRefused` if `data` cannot be verified."""
        place = RecordLocation("messages", group, id)

        def put(txn: Txn) -> None:
            key = body_key(group, self._state(txn, group).incarnation, id)
            self._put_sealed(txn, self._records.messages, key, data, place)

        self._commit(put)

    def repair_chunk(self, group: int, index: int, number: int, data: bytes) -> None:
        """Repair a checkpoint chunk. Raise `RepairRefused` if `data` cannot be verified."""
        place = RecordLocation("checkpoint", group, number, index)
        key = chunk_key(group, index, number)
        self._commit(lambda txn: self._put_sealed(txn, self._records.checkpoint, key, data, place))

    # --- entries -------------------------------------------------------------------------

    def _put_entries(self, txn: Txn, group: int, entries: Sequence[Entry]) -> None:
        state = self._state(txn, group)
        first, last = entries[0].index, entries[-1].index
        run = f"entries {first} to {last}" if first < last else f"entry {first}"
        if not 0 < first <= last <= state.last_index:
            raise RepairRefused(
                f"{run} cannot be replaced because the log of group {group} ends at entry "
                f"{state.last_index}"
            )
        starts = self._chains_before(txn, group, state, first)
        ends = self._chains_of(txn, group, state, last)
        if not starts or not ends:
            raise RepairRefused(
                f"{run} of group {group} cannot be replaced because no local checksum remains to "
                "verify the replacement"
            )
        for start in starts:
            records, chain = [], start
            for entry in entries:
                key = entry_key(group, state.edition, entry.index)
                record, chain = encode_record(key, entry, chain)
                records.append((key, record))
            if chain in ends:
                for key, record in records:
                    put_record(txn, self._records.log, key, record)
                return
        raise RepairRefused(
            f"the replacement for {run} of group {group} differs from the original: its checksums "
            "do not match the neighboring entries"
        )

    def _chains_before(self, txn: Txn, group: int, state: GroupState, index: int) -> list[int]:
        """Return the possible chain checksums of the entry before `index`, most reliable first."""
        found = []
        if index - 1 == state.before_index:
            found.append(state.before_chain)
        else:
            before = self._read_if_intact(txn, group, state, index - 1)
            if before is not None:
                return [before.chain]
        return found or [names[0] for names in self._stored_chains(txn, group, state, index)]

    def _chains_of(self, txn: Txn, group: int, state: GroupState, index: int) -> list[int]:
        """Return the possible chain checksums of the entry at `index`, most reliable first."""
        if index == state.last_index:
            return [state.last_chain]
        if index == state.before_index:
            return [state.before_chain]
        behind = self._read_if_intact(txn, group, state, index + 1)
        if behind is not None:
            return [behind.previous]
        return [names[1] for names in self._stored_chains(txn, group, state, index)]

    def _read_if_intact(
        self, txn: Txn, group: int, state: GroupState, index: int
    ) -> DecodedRecord | None:
        try:
            return self._records.entry(txn, group, state.edition, index)
        except CorruptRecord:
            return None

    def _stored_chains(
        self, txn: Txn, group: int, state: GroupState, index: int
    ) -> list[tuple[int, int]]:
        record = read_record(txn, self._records.log, entry_key(group, state.edition, index))
        names = None if record is None else stored_chains(record)
        return [] if names is None else [names]

    # --- sealed records ------------------------------------------------------------------

    def _put_sealed(
        self, txn: Txn, db: lmdb._Database | None, key: bytes, data: bytes, place: RecordLocation
    ) -> None:
        record = read_record(txn, db, key) if db is not None else None
        if record is None:
            raise RepairRefused(
                f"{place} is missing, so there is no checksum to verify a replacement"
            )
        new = seal(key, data)
        if stored_crc(record) != stored_crc(new) and new[SEAL_BYTES:] != record[SEAL_BYTES:]:
            raise RepairRefused(
                f"the replacement for {place} differs from the original: the checksums do not match"
            )
        put_record(txn, db, key, new)

    # --- the directory -------------------------------------------------------------------

    def _state(self, txn: Txn, group: int) -> GroupState:
        key = group_key(group)
        try:
            if txn.get(key, db=self._records.state) is None:
                raise RepairRefused(f"there is no group {group} in {self._records.path}")
            return self._records.group_state(txn, key)
        except CorruptRecord as error:
            raise RepairRefused(
                f"the state of group {group} is damaged, so replacements cannot be verified: "
                "run `raftmq node rebuild` instead"
            ) from error

    def _commit(self, fill: Callable[[Txn], None]) -> None:
        try:
            commit(self._env, fill)
        except (lmdb.CorruptedError, lmdb.PageNotFoundError) as error:
            raise StoreCorrupt(f"{self._records.path} is damaged: {error}") from error
        except (lmdb.Error, OSError) as error:
            raise StoreFailed(f"cannot write to {self._records.path}: {error}") from error


@contextmanager
def open_repair(path: Path) -> Iterator[Repair]:
    """Open a stopped node's data directory for repair, holding its lock until exit.

    Raises:
        StoreLocked: Another process is using the directory.
        StoreUnusable: The path is not a usable data directory.
        StoreTooNew: A newer version wrote the directory.
        StoreCorrupt: LMDB's own pages are corrupt, which replacing records cannot fix.
    """
    lock = lock_existing_directory(path)
    try:
        put_back = check_file_meta_pages(path / DATA_FILE)
        with open_stopped(path) as (env, records):
            if records.meta is None:
                raise StoreCorrupt(
                    f"{path} has no data yet because the node's first startup was interrupted"
                )
            with env.begin() as txn:
                records.format(txn)
            opened = Repair(env, records)
            puts = read_unmerged_puts(path, env, records)
            if put_back or puts:
                opened._commit(lambda txn: put_all(txn, records, puts))
            clear_failed_commit(path)
            yield opened
    finally:
        os.close(lock)
