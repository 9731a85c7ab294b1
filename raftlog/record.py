"""Encoding of the store's keys and checksummed records.

    entry key           group u16 | edition u32 | index u64
    body key            group u16 | incarnation u32 | message id u64
    chunk key           group u16 | checkpoint index u64 | number u32
    entry record        format u8 = 1 | kind u8 | term u64 | previous u32 | chain u32 | data ...
    sealed record       format u8 = 1 | crc u32 | data ...
    long record         key: PART_BYTES of it | key + u16 1: PART_BYTES | ... | the rest

Every record other than an entry is *sealed*: prefixed with a checksum of its key and data. All
integers are big-endian, so that keys sort by group and index.

`chain` is the CRC-32 of the key and of all other bytes of the record, and `previous` is the `chain`
of the preceding entry. The checksum verifies a record's content and position, and the links between
neighbors verify that no entry is missing or comes from a divergent log. docs/internals/storage.md
describes when each check runs.
"""

from collections.abc import Iterator
from struct import Struct
from typing import NamedTuple
from zlib import crc32

from raftlog.messages import Entry

DIRECTORY_FORMAT = 3
"""Format version of the data directory.

Format 1 had no checkpoints or multipart records, and format 2 had no journal.
"""

JOURNAL_SINCE = 3
"""First directory format version that includes a journal."""

FORMAT = 1
"""Format version of individual records."""

PART_BYTES = 4080
"""Size of the largest value that fits in an LMDB page of 4 KiB after its 16-byte header.

LMDB stores a larger value in consecutive pages and scans its entire free list to find them. When
deleting a large backlog has fragmented the free list, each scan takes 100 ms or more
(docs/internals/decisions.md), whereas a single free page is found immediately.

The size is part of the disk format, so it stays the same with larger pages.
"""

_PAGE_HEAD_BYTES = 16
_NODE_BYTES = 10
"""LMDB's header and pointer for each key in a page."""

LISTED_PARTS_MAX = 4096
"""Number of record parts after which a listing of retained entries or bodies is cut off.

Listings are used to delete records, and a transaction deletes about 1,000 parts per millisecond.
"""

NO_CHAIN = 0
"""The value stored as the `previous` checksum of a log's first entry, which has no predecessor."""

GROUP_MAX = (1 << 16) - 1

_KEY = Struct(">HIQ")
_GROUP_KEY = Struct(">H")
_CHUNK_KEY = Struct(">HQI")
_PART = Struct(">H")
_HEAD = Struct(">BBQI")
_CRC = Struct(">I")
_TXN_ID = Struct(">Q")
_SEAL = Struct(">BI")
HEAD_BYTES = _HEAD.size + _CRC.size
SEAL_BYTES = _SEAL.size

entry_key = _KEY.pack
"""Pack (group, edition, index) into an entry key for the `log` database."""

body_key = _KEY.pack
"""Pack (group, incarnation, message ID) into a body key for the `messages` database."""

chunk_key = _CHUNK_KEY.pack
"""Pack (group, checkpoint index, number) into a chunk key for the `checkpoint` database."""

part_number = _PART.pack
"""Pack a part number (starting at 1) into the suffix that is appended to the record's key."""

EDITION_BYTES = 6
"""Length of the (group, edition) prefix of an entry key."""

KEY_BYTES = _KEY.size
"""Length of an entry, body or chunk key. The keys of continuation parts are longer."""

group_key = _GROUP_KEY.pack
"""Pack a group number into a key for the `state` database."""


pack_txn_id = _TXN_ID.pack
"""Pack a transaction ID for storage in LMDB's main database; see store/meta.py."""


class RecordDamaged(ValueError):
    """A record is truncated or fails its checksum. The message gives the details."""


class RecordTooNew(ValueError):
    """A record is intact but has a newer format than this version supports."""


class DecodedRecord(NamedTuple):
    """A decoded entry record with its chain checksums."""

    entry: Entry
    previous: int
    chain: int


def encode_record(key: bytes, entry: Entry, previous: int) -> tuple[bytes, int]:
    """Encode a log entry as a record, and return the record and its checksum.

    `previous` is the checksum of the preceding entry, which links the two records.
    """
    head = _HEAD.pack(FORMAT, entry.kind, entry.term, previous)
    chain = crc32(entry.data, crc32(key + head))
    return b"".join((head, _CRC.pack(chain), entry.data)), chain


def decode_record(key: bytes, index: int, record: bytes) -> DecodedRecord:
    """Verify and decode an entry record, or raise `RecordDamaged` or `RecordTooNew`."""
    if len(record) < HEAD_BYTES:
        raise RecordDamaged(f"it has {len(record)} bytes, but must have at least {HEAD_BYTES}")
    format, kind, term, previous = _HEAD.unpack_from(record)
    (chain,) = _CRC.unpack_from(record, _HEAD.size)
    data = record[HEAD_BYTES:]
    actual = crc32(data, crc32(key + record[: _HEAD.size]))
    if actual != chain:
        raise RecordDamaged(f"its checksum is {actual:08x}, but should be {chain:08x}")
    if format != FORMAT:
        raise RecordTooNew(f"format {format}")
    return DecodedRecord(Entry(index, term, kind, data), previous, chain)


def decode_key(key: bytes) -> tuple[int, int, int]:
    """Unpack an entry or body key into (group, edition or incarnation, index or ID)."""
    group, edition, index = _KEY.unpack_from(key)
    return group, edition, index


def decode_chunk_key(key: bytes) -> tuple[int, int, int]:
    """Unpack a chunk key into (group, checkpoint index, number)."""
    group, index, number = _CHUNK_KEY.unpack_from(key)
    return group, index, number


def split_record(key: bytes, record: bytes) -> Iterator[tuple[bytes, bytes | memoryview]]:
    """Split a record into page-sized parts and yield the (key, value) of each."""
    yield key, record[:PART_BYTES]
    view = memoryview(record)
    for number, at in enumerate(range(PART_BYTES, len(record), PART_BYTES), 1):
        yield key + part_number(number), view[at : at + PART_BYTES]


def body_disk_bytes(size: int, page_bytes: int) -> int:
    """Return about how much disk space each of many bodies or entries of this size takes.

    Nodes can differ in `page_bytes`, so replicated state must never depend on the result.
    """
    parts, rest = divmod(size + SEAL_BYTES, PART_BYTES)
    overhead = KEY_BYTES + _PART.size + _NODE_BYTES
    whole = parts and parts * (_page_share(PART_BYTES + overhead, page_bytes) + 2 * overhead)
    return whole + _page_share(rest + overhead, page_bytes)


def _page_share(size: int, page_bytes: int) -> int:
    """Return how much of a page each of many items of this size takes.

    A page split leaves the old page little more than half full, and never as full as it was. An
    item of which only two would fit in a page therefore takes a whole one.
    """
    fitting = (page_bytes - _PAGE_HEAD_BYTES) // size
    return page_bytes // max(1, min(fitting - 1, (fitting + 3) // 2))


def count_parts(record_bytes: int) -> int:
    """Return the number of parts needed for a record of the given size."""
    return max(1, -(-record_bytes // PART_BYTES))


def stored_chains(record: bytes) -> tuple[int, int] | None:
    """Return the `previous` and `chain` checksums of an entry record without verifying them.

    Return None if the record is too short to contain them.
    """
    if len(record) < HEAD_BYTES:
        return None
    return _HEAD.unpack_from(record)[3], _CRC.unpack_from(record, _HEAD.size)[0]


def stored_crc(record: bytes) -> int | None:
    """Return a sealed record's unverified checksum field, or None if it is truncated."""
    return None if len(record) < _SEAL.size else int(_SEAL.unpack_from(record)[1])


def seal(key: bytes, data: bytes) -> bytes:
    """Return `data` prefixed with the format version and a checksum that also covers `key`."""
    return _SEAL.pack(FORMAT, crc32(data, crc32(key, FORMAT))) + data


def unseal(key: bytes, record: bytes) -> bytes:
    """Verify the checksum that `seal` added to a record, and return the original data.

    Raise `RecordDamaged` if the record is corrupt, or `RecordTooNew` if its format is unsupported.
    """
    if len(record) < _SEAL.size:
        raise RecordDamaged(f"it has {len(record)} bytes, but must have at least {_SEAL.size}")
    format, crc = _SEAL.unpack_from(record)
    data = record[_SEAL.size :]
    actual = crc32(data, crc32(key, format))
    if actual != crc:
        raise RecordDamaged(f"its checksum is {actual:08x}, but should be {crc:08x}")
    if format != FORMAT:
        raise RecordTooNew(f"format {format}")
    return data
