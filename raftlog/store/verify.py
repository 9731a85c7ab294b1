"""Full verification of a store's records.

`verify_directory` reports every corrupt record of a stopped node without modifying anything.

The log's checksum chain is verified from end to end. Retained entries, bodies and chunks have only
individual checksums, so a missing one is not detected unless it is a chunk of the complete
checkpoint.
"""

import os
from collections.abc import Callable, Iterator
from functools import partial
from pathlib import Path
from typing import NamedTuple

from raftlog.group_state import GroupState, Identity
from raftlog.record import decode_key, entry_key
from raftlog.store.environment import (
    DATA_FILE,
    check_file_meta_pages,
    lock_existing_directory,
    open_readonly,
    read_transaction,
    translating_errors,
)
from raftlog.store.journal import put_all
from raftlog.store.journal_record import Put
from raftlog.store.offline_journal import open_stopped, read_unmerged_puts
from raftlog.store.opening import check_bounds
from raftlog.store.records import DISK_KEY, VALUE_PREFIX, Records, Txn, node_record_location
from raftlog.store_errors import CorruptRecord, RecordLocation, StoreCorrupt

PAGE = 256
"""Number of record keys to fetch from LMDB at a time."""


class Damage(NamedTuple):
    """A corrupt or missing record."""

    place: RecordLocation
    wrong: str

    def __str__(self) -> str:
        return f"{self.place} (database {self.place.database}): {self.wrong}"


class Report(NamedTuple):
    """The result of verifying a directory."""

    identity: Identity | None  #: the directory's owner, or None if unreadable
    groups: list[int]  #: all groups in the store, including dropped ones
    records: int  #: number of records read, including corrupt ones
    damages: list[Damage]


def verify_directory(path: Path) -> Report:
    """Verify every record in a stopped node's data directory, without modifying it.

    Raises:
        StoreLocked: Another process is using the directory.
        StoreUnusable: The path is not a usable data directory.
        StoreTooNew: A newer version wrote the directory.
        StoreCorrupt: LMDB's own pages are corrupt, so records cannot be identified.
    """
    lock = lock_existing_directory(path)
    try:
        return verify_locked(path)
    finally:
        os.close(lock)


def verify_locked(path: Path) -> Report:
    """Verify every record in a data directory whose lock the caller already holds."""
    check_file_meta_pages(path / DATA_FILE)
    with open_readonly(path) as env:
        records = Records(path)
        records.open_existing(env)
        if records.meta is None:
            raise StoreCorrupt(
                f"{path} has no data yet because the node's first startup was interrupted"
            )
        puts = read_unmerged_puts(path, env, records)
        if not puts:
            with read_transaction(env, path) as txn:
                return _report(txn, records)
    return _verify_with_journal(path, puts)


def _verify_with_journal(path: Path, puts: list[Put]) -> Report:
    """Verify the store including its unmerged journal records, without modifying it.

    The records, `puts`, are applied in a transaction that is then aborted.
    """
    with open_stopped(path) as (env, records), translating_errors(path):
        txn = env.begin(write=True)
        try:
            put_all(txn, records, puts)
            return _report(txn, records)
        finally:
            txn.abort()


def count_and_verify(txn: Txn, records: Records, group: int, state: GroupState) -> int:
    """Verify a group and return its record count. Raise the first `CorruptRecord` found."""
    count = 0
    for found in _verify_group(txn, records, group, state):
        if found is not None:
            raise found
        count += 1
    return count


def _report(txn: Txn, records: Records) -> Report:
    damages: list[Damage] = []
    count = 0

    def note(error: CorruptRecord) -> None:
        damages.append(Damage(error.place, error.wrong))

    identity = None
    try:
        count += 2
        if records.format(txn) > 1 and records.meta_value(txn, DISK_KEY) is None:
            note(CorruptRecord(records.path, node_record_location(DISK_KEY), "it is missing"))
        identity = records.identity(txn)
    except CorruptRecord as error:
        note(error)
    for key in txn.cursor(db=records.meta).iternext(values=False):
        if bytes(key).startswith(VALUE_PREFIX):
            count += 1
            try:
                records.meta_value(txn, bytes(key))
            except CorruptRecord as error:
                note(error)
    for missing in records.find_groups_without_state(txn):
        note(missing)
    groups = []
    for key in records.state_keys(txn):
        count += 1
        group = int.from_bytes(key, "big")
        groups.append(group)
        try:
            state = records.group_state(txn, key)
            if state.dropped:
                continue
            check_bounds(records, group, state)
        except CorruptRecord as error:
            note(error)
            continue
        for found in _verify_group(txn, records, group, state):
            count += 1
            if found is not None:
                note(found)
    damages.sort(key=lambda damage: [str(part or "").rjust(20) for part in damage.place])
    return Report(identity, groups, count, damages)


def _verify_group(
    txn: Txn, records: Records, group: int, state: GroupState
) -> Iterator[CorruptRecord | None]:
    """Verify each record of a group, yielding its error, or None if it is intact."""
    yield from _verify_log(txn, records, group, state)
    yield from _verify_unchained_records(txn, records, group, state)


def _verify_log(
    txn: Txn, records: Records, group: int, state: GroupState
) -> Iterator[CorruptRecord | None]:
    """Verify the log backward, from its last entry to its first.

    In this direction a broken chain is blamed on the corrupt entry rather than on its successor.
    """
    yield from _find_entries_past_end(txn, records, group, state)
    chain: int | None = state.last_chain  # expected checksum of the next record, if known
    for index in range(state.last_index, state.before_index, -1):
        place = RecordLocation("log", group, index)
        try:
            record = records.require_entry(txn, group, state.edition, index)
        except CorruptRecord as error:
            chain = None
            yield error
            continue
        if chain is not None and record.chain != chain:
            chain = None
            yield CorruptRecord(records.path, place, "it does not belong to this log")
            continue
        if index == state.checkpoint_index and record.entry.term != state.checkpoint_term:
            yield CorruptRecord(
                records.path,
                RecordLocation("state", group),
                f"its checkpoint is not at entry {index}",
            )
        else:
            yield None
        chain = record.previous
    if chain is not None and chain != state.before_chain:
        place = RecordLocation("log", group, state.before_index + 1)
        yield CorruptRecord(records.path, place, "it does not follow the beginning of the log")


def _find_entries_past_end(
    txn: Txn, records: Records, group: int, state: GroupState
) -> Iterator[CorruptRecord]:
    """Yield an error for the first record beyond the recorded end of the log, if any."""
    cursor = txn.cursor(db=records.log)
    if cursor.set_range(entry_key(group, state.edition, state.last_index + 1)):
        of_group, _, index = decode_key(cursor.key())
        if of_group == group:
            wrong = f"the log should end at {state.last_index}"
            yield CorruptRecord(records.path, RecordLocation("log", group, index), wrong)


def _verify_unchained_records(
    txn: Txn, records: Records, group: int, state: GroupState
) -> Iterator[CorruptRecord | None]:
    """Verify the individual checksums of retained entries, bodies and chunks."""
    edition, incarnation = state.edition, state.incarnation
    low = 0
    while kept := records.entry_indices(txn, group, edition, low, state.before_index, PAGE):
        for index in kept:
            yield _catch_corruption(partial(records.entry, txn, group, edition, index))
        low = kept[-1] + 1
    low = 0
    while ids := records.body_ids(txn, group, incarnation, low, PAGE):
        for id in ids:
            yield _catch_corruption(partial(records.body, txn, group, incarnation, id))
        low = ids[-1] + 1
    numbers = set()
    for index, number in records.chunks_from(txn, group, state.checkpoint_index):
        if index == state.checkpoint_index:
            numbers.add(number)
        yield _catch_corruption(partial(records.chunk, txn, group, index, number))
    for number in range(state.checkpoint_chunks):
        if number not in numbers:
            place = RecordLocation("checkpoint", group, number, state.checkpoint_index)
            yield CorruptRecord(records.path, place, "it is missing")


def _catch_corruption(read: Callable[[], object]) -> CorruptRecord | None:
    try:
        read()
    except CorruptRecord as error:
        return error
    return None
