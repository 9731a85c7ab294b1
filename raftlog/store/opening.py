"""Verifies and loads a store's groups at startup."""

from pathlib import Path

from raftlog.group_state import GroupState, Identity
from raftlog.messages import Entry
from raftlog.store.environment import take_lock
from raftlog.store.permissions import DIRECTORY_MODE
from raftlog.store.records import Records, Txn
from raftlog.store_errors import (
    CorruptRecord,
    RecordLocation,
    StoreOfOtherCluster,
    StoreOfOtherNode,
    StoreUnusable,
)

TAIL_ENTRIES = 64
"""Number of entries at the end of each log that are fully verified at startup."""
TAIL_BYTES = 8 << 20
"""Maximum bytes of each log that are fully verified at startup."""


def load_group(
    txn: Txn, records: Records, group: int, state: GroupState
) -> tuple[list[int], list[Entry]]:
    """Verify a group and return (the data size of each log entry, the log's tail).

    The tail is ordered oldest first. Raise `CorruptRecord` if the state is inconsistent, a
    checkpoint chunk or entry is missing, an entry exists beyond the end of the log, or an entry in
    the tail is corrupt.
    """
    check_bounds(records, group, state)
    missing = missing_chunk(txn, records, group, state)
    if missing is not None:
        raise missing
    sizes = records.log_sizes(txn, state, group)
    return sizes, _verified_tail(txn, records, group, state)


def check_owner(path: Path, owner: Identity, identity: Identity) -> None:
    """Raise `StoreOfOtherCluster` or `StoreOfOtherNode` if `owner` is not this node."""
    if owner.cluster != identity.cluster:
        raise StoreOfOtherCluster(
            f"{path} belongs to cluster {owner.cluster!r}, but this node belongs to "
            f"{identity.cluster!r}: fix cluster_name, or use a different data_dir"
        )
    if owner.node != identity.node:
        raise StoreOfOtherNode(
            f"{path} belongs to node {owner.node!r}, but this is node {identity.node!r}: fix "
            "node_id, or use a different data_dir"
        )


def check_bounds(records: Records, group: int, state: GroupState) -> None:
    """Raise `CorruptRecord` if the checkpoint lies outside the bounds of the log."""
    before, mark, last = state.before_index, state.checkpoint_index, state.last_index
    if not (before <= mark <= last or before == mark == 0):
        raise CorruptRecord(
            records.path,
            RecordLocation("state", group),
            f"its checkpoint is at entry {mark}, outside the log's range ({before}, {last}]",
        )


def missing_chunk(
    txn: Txn, records: Records, group: int, state: GroupState
) -> CorruptRecord | None:
    """Return an error for the first missing chunk of the complete checkpoint, or None."""
    expected = 0
    for number in records.chunk_numbers(txn, group, state.checkpoint_index):
        if number != expected or expected == state.checkpoint_chunks:
            break
        expected += 1
    if expected >= state.checkpoint_chunks:
        return None
    place = RecordLocation("checkpoint", group, expected, state.checkpoint_index)
    return CorruptRecord(records.path, place, "it is missing")


def _verified_tail(txn: Txn, records: Records, group: int, state: GroupState) -> list[Entry]:
    """Return the last entries of a group's log after verifying their checksum chain."""
    entries: list[Entry] = []
    chain, index, size = state.last_chain, state.last_index, 0
    while index > state.before_index and len(entries) < TAIL_ENTRIES and size <= TAIL_BYTES:
        record = records.require_entry(txn, group, state.edition, index)
        if record.chain != chain:
            place = RecordLocation("log", group, index)
            raise CorruptRecord(records.path, place, "it does not belong to this log")
        entries.append(record.entry)
        size += len(record.entry.data)
        chain, index = record.previous, index - 1
    if index == state.before_index and chain != state.before_chain:
        raise CorruptRecord(
            records.path,
            RecordLocation("log", group, index + 1),
            "it does not follow the beginning of the log",
        )
    return entries[::-1]


def create_and_lock(path: Path) -> int:
    """Create a data directory if needed, and lock it. Raise a `StoreError` on failure."""
    try:
        path.mkdir(DIRECTORY_MODE, parents=True, exist_ok=True)
        return take_lock(path)
    except OSError as error:
        advice = "check that its volume is mounted and that this user can write to it"
        raise StoreUnusable(f"cannot use {path}: {error}; {advice}") from error
