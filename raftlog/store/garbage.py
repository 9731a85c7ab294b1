"""Incremental deletion of unreferenced records. Each write deletes a small batch.

Three kinds of records become unreferenced:

- entries of a log that a snapshot has replaced, which have an old edition number
- chunks of a checkpoint that a newer checkpoint has replaced
- all entries, bodies and chunks of a dropped group

These records are never read again, and the same rules find them after a restart, so no single
transaction has to delete an unbounded number of them.
"""

import lmdb

from raftlog.group_state import GroupState
from raftlog.record import body_key, chunk_key, entry_key, group_key
from raftlog.store.records import Records, Txn

DELETE_BATCH_SIZE = 256
"""Maximum number of records or parts deleted per write (about 0.3 ms, or 1 MiB)."""


def collect(txn: Txn, records: Records, group: int, state: GroupState, portion: int) -> int:
    """Delete a group's unreferenced records, up to `portion` keys, and return the key count.

    Each part of a multipart record counts as one key.
    """
    low = group_key(group)
    ranges: list[tuple[lmdb._Database | None, bytes | None]] = [
        (records.log, entry_key(group, state.edition, 0)),
        (records.checkpoint, chunk_key(group, state.checkpoint_index, 0)),
    ]
    if state.dropped:
        ranges = [(records.log, None), (records.messages, None), (records.checkpoint, None)]
    left = portion
    for db, high in ranges:
        if left and db is not None:
            left -= _delete(txn, db, low, high, left)
    return portion - left


def _delete(txn: Txn, db: lmdb._Database, low: bytes, high: bytes | None, limit: int) -> int:
    """Delete up to `limit` keys in [low, high).

    If `high` is None, delete keys that start with `low` instead.
    """
    count = 0
    with txn.cursor(db=db) as cursor:
        more = cursor.set_range(low)
        while more and count < limit:
            key = bytes(cursor.key())
            if not key.startswith(low) if high is None else key >= high:
                break
            more = cursor.delete()
            count += 1
    return count


def has_garbage(txn: Txn, records: Records, group: int, state: GroupState) -> bool:
    """Return whether a group has unreferenced records for `collect` to delete."""
    low = group_key(group)
    for db, high in (
        (records.log, entry_key(group, state.edition, 0)),
        (records.checkpoint, chunk_key(group, state.checkpoint_index, 0)),
        (records.messages, body_key(group, 0, 0)),
    ):
        if db is None:
            continue
        with txn.cursor(db=db) as cursor:
            if cursor.set_range(low):
                key = bytes(cursor.key())
                if key.startswith(low) and (state.dropped or key < high):
                    return True
    return False
