"""The store's LMDB databases, and functions to read and write multipart records.

    meta         "format", "identity", "disk", "x/" + name      sealed
    state        group                                          sealed GroupState
    log          group | edition | index                        entries
    messages     group | incarnation | message id               sealed bodies
    checkpoint   group | checkpoint index | number              sealed chunks

Reads verify checksums and raise `CorruptRecord` on a mismatch.
"""

from collections.abc import Iterator, Sequence
from pathlib import Path

import lmdb

from raftlog.group_state import GroupState, Identity, decode_identity, decode_state
from raftlog.record import (
    DIRECTORY_FORMAT,
    EDITION_BYTES,
    FORMAT,
    GROUP_MAX,
    HEAD_BYTES,
    KEY_BYTES,
    LISTED_PARTS_MAX,
    PART_BYTES,
    DecodedRecord,
    RecordDamaged,
    RecordTooNew,
    body_key,
    chunk_key,
    decode_chunk_key,
    decode_key,
    decode_record,
    entry_key,
    group_key,
    part_number,
    seal,
    split_record,
    unseal,
)
from raftlog.store_errors import (
    CORRUPTION_HINT,
    CorruptRecord,
    RecordLocation,
    StoreCorrupt,
    StoreFailed,
    StoreTooNew,
)

DATABASES = ("meta", "state", "log", "messages", "checkpoint")
FIRST_FORMAT_DATABASES = ("meta", "state", "log")

FORMAT_KEY = b"format"
IDENTITY_KEY = b"identity"
DISK_KEY = b"disk"
VALUE_PREFIX = b"x/"

type Txn = lmdb.Transaction[bytes]


class Records:
    """The open LMDB databases of a data directory."""

    __slots__ = ("checkpoint", "log", "messages", "meta", "path", "state")

    def __init__(self, path: Path) -> None:
        """Initialize with no databases open. Call `open_existing` or `create` next."""
        self.path = path
        self.meta: lmdb._Database | None = None
        self.state: lmdb._Database | None = None
        self.log: lmdb._Database | None = None
        self.messages: lmdb._Database | None = None
        self.checkpoint: lmdb._Database | None = None

    # --- the databases -------------------------------------------------------------------

    def open_existing(self, env: lmdb.Environment) -> None:
        """Open the databases that already exist, without writing anything."""
        for name in DATABASES:
            try:
                setattr(self, name, env.open_db(name.encode(), create=False))
            except lmdb.NotFoundError:
                pass
            except (lmdb.CorruptedError, lmdb.PageNotFoundError, lmdb.IncompatibleError) as error:
                raise StoreCorrupt(f"{self.path} is damaged: {error}. {CORRUPTION_HINT}") from error
            except lmdb.Error as error:
                raise StoreFailed(f"cannot open {self.path}: {error}") from error
        if self.meta is None and env.stat()["entries"]:  # all are created in one transaction
            raise StoreCorrupt(
                f"{self.path} is damaged: its metadata is missing. {CORRUPTION_HINT}"
            )

    def create(self, env: lmdb.Environment, txn: Txn) -> None:
        """Create any missing databases."""
        for name in DATABASES:
            if getattr(self, name) is None:
                setattr(self, name, env.open_db(name.encode(), txn=txn))

    def format(self, txn: Txn) -> int:
        """Return the directory's format version.

        Raise `StoreTooNew` if the version is unsupported, or `StoreCorrupt` if a database is
        missing.
        """
        data = self.meta_value(txn, FORMAT_KEY)
        if data is None:
            raise CorruptRecord(self.path, node_record_location(FORMAT_KEY), "it is missing")
        format = int.from_bytes(data, "big")
        if not 1 <= format <= DIRECTORY_FORMAT:
            raise StoreTooNew(
                f"{self.path} has format {format}, but this version only supports up to format "
                f"{DIRECTORY_FORMAT}: run the version that wrote it, or a later one"
            )
        for name in DATABASES if format > 1 else FIRST_FORMAT_DATABASES:
            if getattr(self, name) is None:
                raise StoreCorrupt(f"{self.path} is missing the database {name}. {CORRUPTION_HINT}")
        return format

    def identity(self, txn: Txn) -> Identity:
        """Return the cluster and node that own the directory."""
        stored = self.meta_value(txn, IDENTITY_KEY)
        if stored is None:
            raise CorruptRecord(self.path, node_record_location(IDENTITY_KEY), "it is missing")
        return decode_identity(stored)

    # --- reading -------------------------------------------------------------------------

    def meta_value(self, txn: Txn, key: bytes) -> bytes | None:
        """Return a value from the node's `meta` database, or None if it is absent."""
        return self._read_sealed(txn, self.meta, key, node_record_location(key))

    def state_keys(self, txn: Txn) -> list[bytes]:
        """Return the keys of all groups, including dropped ones."""
        return [bytes(key) for key in txn.cursor(db=self.state).iternext(values=False)]

    def group_state(self, txn: Txn, key: bytes) -> GroupState:
        """Return the group state stored under `key`."""
        if len(key) != 2:
            raise CorruptRecord(
                self.path,
                RecordLocation("state", name=key.hex()),
                "its key is not a valid group ID",
            )
        data = self._read_sealed(
            txn, self.state, key, RecordLocation("state", int.from_bytes(key, "big"))
        )
        assert data is not None
        return decode_state(data)

    def find_groups_without_state(self, txn: Txn) -> Iterator[CorruptRecord]:
        """Yield an error for each group that has records but no state record."""
        known = {key[:2] for key in self.state_keys(txn)}
        for db in (self.log, self.messages, self.checkpoint):
            if db is None:
                continue
            with txn.cursor(db=db) as cursor:
                more = cursor.first()
                while more:
                    key = bytes(cursor.key()[:2])
                    group = int.from_bytes(key, "big")
                    if key not in known:
                        known.add(key)
                        wrong = "it is missing, although the group has records"
                        yield CorruptRecord(self.path, RecordLocation("state", group), wrong)
                    more = group < GROUP_MAX and cursor.set_range(group_key(group + 1))

    def entry(self, txn: Txn, group: int, edition: int, index: int) -> DecodedRecord | None:
        """Return a verified entry record, or None if it is absent."""
        key = entry_key(group, edition, index)
        record = read_record(txn, self.log, key)
        return None if record is None else self.decode_entry(key, group, index, record)

    def decode_entry(self, key: bytes, group: int, index: int, record: bytes) -> DecodedRecord:
        """Verify and decode an entry record, or raise `CorruptRecord` or `StoreTooNew`."""
        place = RecordLocation("log", group, index)
        try:
            return decode_record(key, index, record)
        except RecordDamaged as error:
            raise CorruptRecord(self.path, place, str(error)) from error
        except RecordTooNew as error:
            raise self._too_new(place, error) from error

    def require_entry(self, txn: Txn, group: int, edition: int, index: int) -> DecodedRecord:
        """Return a verified entry record. Raise `CorruptRecord` if it is missing."""
        record = self.entry(txn, group, edition, index)
        if record is None:
            raise CorruptRecord(self.path, RecordLocation("log", group, index), "it is missing")
        return record

    def entry_data(
        self, txn: Txn, group: int, edition: int, index: int, bytes_max: int
    ) -> bytes | None:
        """Return the first `bytes_max` bytes of an entry's data without verifying the checksum.

        Return None if the entry is absent.
        """
        end = HEAD_BYTES + bytes_max
        record = read_record(txn, self.log, entry_key(group, edition, index), end)
        return None if record is None else record[HEAD_BYTES:end]

    def entry_indices(
        self, txn: Txn, group: int, edition: int, low: int, high: int, limit: int
    ) -> list[int]:
        """Return up to `limit` entry indices in [low, high], fewer if the records are large."""
        return self._list_numbers(txn, self.log, group, edition, low, high, limit)

    def body(self, txn: Txn, group: int, incarnation: int, id: int) -> bytes | None:
        """Return a message body, or None if it is absent."""
        place = RecordLocation("messages", group, id)
        return self._read_sealed(txn, self.messages, body_key(group, incarnation, id), place)

    def body_ids(self, txn: Txn, group: int, incarnation: int, low: int, limit: int) -> list[int]:
        """Return up to `limit` body IDs in order from `low`, fewer if the bodies are large."""
        high = (1 << 64) - 1
        return self._list_numbers(txn, self.messages, group, incarnation, low, high, limit)

    def chunk(self, txn: Txn, group: int, index: int, number: int) -> bytes | None:
        """Return a chunk of the checkpoint at `index`, or None if it is absent."""
        place = RecordLocation("checkpoint", group, number, index)
        return self._read_sealed(txn, self.checkpoint, chunk_key(group, index, number), place)

    def chunk_numbers(self, txn: Txn, group: int, index: int) -> Iterator[int]:
        """Yield the chunk numbers of the checkpoint at `index` in ascending order."""
        for found, number in self.chunks_from(txn, group, index):
            if found != index:
                return
            yield number

    def chunks_from(self, txn: Txn, group: int, index: int) -> Iterator[tuple[int, int]]:
        """Yield (checkpoint index, chunk number) for all chunks from checkpoint `index` onward."""
        if self.checkpoint is None:
            return
        cursor, number = txn.cursor(db=self.checkpoint), 0
        while cursor.set_range(chunk_key(group, index, number)):
            of_group, index, number = decode_chunk_key(cursor.key())
            if of_group != group:
                return
            yield index, number
            number += 1

    def log_sizes(self, txn: Txn, state: GroupState, group: int) -> list[int]:
        """Return the data size of each log entry, verifying that the log has no gaps."""
        sizes: list[int] = []
        edition, expected = state.edition, state.before_index + 1
        prefix = entry_key(group, edition, 0)[:EDITION_BYTES]
        with txn.cursor(db=self.log) as cursor:
            if not cursor.set_range(entry_key(group, edition, expected)):
                return self._check_complete(sizes, state, group)
            for key, value in cursor.iternext():
                if not key.startswith(prefix):
                    break
                if len(key) != KEY_BYTES:
                    if sizes:
                        sizes[-1] += len(value)
                    continue
                index = int.from_bytes(key[EDITION_BYTES:], "big")
                if index > state.last_index:
                    wrong = f"the log should end at {state.last_index}"
                    raise CorruptRecord(self.path, RecordLocation("log", group, index), wrong)
                if index != expected:
                    break
                sizes.append(len(value) - HEAD_BYTES)
                expected += 1
        return self._check_complete(sizes, state, group)

    def _check_complete(self, sizes: list[int], state: GroupState, group: int) -> list[int]:
        missing = state.before_index + 1 + len(sizes)
        if missing <= state.last_index:
            raise CorruptRecord(self.path, RecordLocation("log", group, missing), "it is missing")
        return sizes

    def _list_numbers(
        self,
        txn: Txn,
        db: lmdb._Database | None,
        group: int,
        middle: int,
        low: int,
        high: int,
        limit: int,
    ) -> list[int]:
        found: list[int] = []
        if db is None or low > high:
            return found
        parts = 0
        with txn.cursor(db=db) as cursor:
            more = cursor.set_range(entry_key(group, middle, low))
            while more:
                key = cursor.key()
                of_group, of_middle, number = decode_key(key)
                if (of_group, of_middle) != (group, middle) or number > high:
                    break
                if len(found) >= limit or parts >= LISTED_PARTS_MAX:
                    break
                if len(key) == KEY_BYTES:
                    found.append(number)
                    parts += 1
                    more = cursor.next()
                    continue
                # Seek past the remaining parts of a long record, because iterating would read each
                # part from disk.
                more = cursor.set_range(entry_key(group, middle, number + 1))
                if more:
                    parts += _parts_before(cursor)
                    more = cursor.next()
        return found

    def _read_sealed(
        self, txn: Txn, db: lmdb._Database | None, key: bytes, place: RecordLocation
    ) -> bytes | None:
        record = None if db is None else read_record(txn, db, key)
        if record is None:
            return None
        try:
            return unseal(key, record)
        except RecordDamaged as error:
            raise CorruptRecord(self.path, place, str(error)) from error
        except RecordTooNew as error:
            raise self._too_new(place, error) from error

    def _too_new(self, place: RecordLocation, error: RecordTooNew) -> StoreTooNew:
        return StoreTooNew(
            f"{place} in {self.path} has {error}, but this version only supports format {FORMAT}: "
            "run the version that wrote it, or a later one"
        )

    # --- writing -------------------------------------------------------------------------

    def put_meta(self, txn: Txn, key: bytes, data: bytes) -> None:
        """Write a value to the node's `meta` database."""
        txn.put(key, seal(key, data), db=self.meta)

    def put_state(self, txn: Txn, group: int, data: bytes) -> None:
        """Write the encoded state of a group."""
        key = group_key(group)
        txn.put(key, seal(key, data), db=self.state)


def _parts_before(cursor: lmdb.Cursor[bytes]) -> int:
    """Move the cursor back to the last part of the previous record, and return its part number."""
    cursor.prev()
    key = cursor.key()
    return int.from_bytes(key[KEY_BYTES:], "big")


def read_record(
    txn: Txn, db: lmdb._Database | None, key: bytes, bytes_max: int | None = None
) -> bytes | None:
    """Return a record reassembled from its parts, or None if it is absent.

    If `bytes_max` is given, stop reading parts once at least that many bytes have been read.
    """
    part = txn.get(key, db=db)
    if part is None or len(part) != PART_BYTES or (bytes_max or len(part) + 1) <= len(part):
        return part
    parts = [part]
    with txn.cursor(db=db) as cursor:
        cursor.set_key(key)
        while len(part) == PART_BYTES and cursor.next():
            if cursor.key() != key + part_number(len(parts)):
                break  # end of the record; a missing part fails the checksum
            part = cursor.value()
            parts.append(part)
            if bytes_max is not None and len(parts) * PART_BYTES >= bytes_max:
                break
    return b"".join(parts)


def put_record(txn: Txn, db: lmdb._Database | None, key: bytes, record: bytes) -> None:
    """Write a record, split into page-sized parts if necessary, replacing any existing one."""
    if len(record) <= PART_BYTES:
        if txn.put(key, record, db=db, overwrite=False):
            return
    else:
        with txn.cursor(db=db) as cursor:
            consumed, added = cursor.putmulti(list(split_record(key, record)), overwrite=False)
        if consumed == added:
            return
    delete_record(txn, db, key)
    put_record(txn, db, key, record)


def put_records(
    txn: Txn, db: lmdb._Database | None, records: Sequence[tuple[bytes, bytes]]
) -> None:
    """Write records with distinct keys, in one bulk operation if all keys are new."""
    parts = [part for key, record in records for part in split_record(key, record)]
    with txn.cursor(db=db) as cursor:
        consumed, added = cursor.putmulti(parts, overwrite=False)
    if consumed != added:
        for key, record in records:
            put_record(txn, db, key, record)


def delete_record(txn: Txn, db: lmdb._Database | None, key: bytes) -> None:
    """Delete all parts of a record, if it exists."""
    number = 0
    place = key
    while txn.delete(place, db=db):
        number += 1
        place = key + part_number(number)


def node_record_location(key: bytes) -> RecordLocation:
    """Return the `RecordLocation` of a record in the node's `meta` database."""
    return RecordLocation("meta", name=key.decode(errors="replace"))
