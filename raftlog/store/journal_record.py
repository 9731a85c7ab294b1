"""The file format of the write-ahead journal.

    page 0      sealed record "journal": format u8 | file size u64 | disk ID
    page 1 ...  batch 1 after LMDB transaction `base`, padded to a page boundary
    ...         batch 2
    ...         leftover batches from an earlier `base`, or zeros

    batch       magic u32 | sum u32 | base u64 | number u32 | size u32 | put ... | zeros
    put         database u8 | key size u8 | record size u32 | key | record

All integers are big-endian. `sum` is the CRC-32 of the rest of the batch, excluding padding. It is
seeded with the disk ID so that client data cannot pass as a batch. Each batch starts on a new page,
so writing one never touches a batch that is already durable.

Recovery replays, in order, only the batches whose `base` is LMDB's current transaction. The first
missing or incomplete batch ends the journal, because it is a torn write from when the node stopped.
Batches are written sequentially, so a complete batch after that point indicates corruption.
"""

from collections.abc import Sequence
from struct import Struct
from typing import NamedTuple
from zlib import crc32

from raftlog.record import RecordDamaged, RecordTooNew, seal, unseal

PAGE_BYTES = 4096
JOURNAL_FORMAT = 1
HEAD_KEY = b"journal"

STATE, LOG = 1, 2
"""Identifiers of the databases that a `Put` can target."""

_HEAD = Struct(">BQ16s")
_MAGIC = 0x7A4A524E
_FIRST = Struct(">II")
_REST = Struct(">QII")
_PUT = Struct(">BBI")
BATCH_HEADER_BYTES = _FIRST.size + _REST.size
PUT_BYTES = _PUT.size


class JournalDamaged(ValueError):
    """The journal is corrupt. The message gives the details."""


class JournalTooNew(ValueError):
    """The journal was written by a newer version."""


class Put(NamedTuple):
    """A record to write to a database, replacing any record with the same key."""

    database: int
    key: bytes
    record: bytes


class JournalBatch(NamedTuple):
    """A batch of records decoded from the journal."""

    base: int  #: ID of the LMDB transaction that the batch follows
    number: int  #: sequence number after that transaction, starting at 1
    puts: list[Put]
    end: int  #: file offset of the next batch


def encode_head(disk_id: bytes, size: int) -> bytes:
    """Return the header page for a journal of `size` bytes."""
    return seal(HEAD_KEY, _HEAD.pack(JOURNAL_FORMAT, size, disk_id)).ljust(PAGE_BYTES, b"\0")


def decode_head(data: bytes) -> tuple[int, bytes]:
    """Return a journal's size and disk ID, or raise `JournalDamaged` or `JournalTooNew`."""
    end = len(seal(HEAD_KEY, b"")) + _HEAD.size
    try:
        format, size, owner = _HEAD.unpack(unseal(HEAD_KEY, data[:end]))
    except RecordTooNew as error:
        raise JournalTooNew(str(error)) from error
    except RecordDamaged as error:
        raise JournalDamaged(f"invalid header: {error}") from error
    if format != JOURNAL_FORMAT:
        raise JournalTooNew(f"format {format}")
    return size, owner


def check_head(data: bytes, disk_id: bytes) -> None:
    """Verify the journal's header and disk ID, or raise `JournalDamaged` or `JournalTooNew`."""
    size, owner = decode_head(data)
    if owner != disk_id:
        raise JournalDamaged("it belongs to another data directory")
    if len(data) != size:
        raise JournalDamaged(f"it has {len(data)} bytes, but should have {size}")


def encoded_batch_size(puts: Sequence[Put]) -> int:
    """Return the encoded size of a batch, including padding."""
    size = BATCH_HEADER_BYTES + sum([PUT_BYTES + len(key) + len(record) for _, key, record in puts])
    return round_up_to_pages(size)


def round_up_to_pages(size: int) -> int:
    """Round a size in bytes up to a multiple of the page size, with a minimum of one page."""
    return max(1, -(-size // PAGE_BYTES)) * PAGE_BYTES


def encode_journal_batch(seed: int, base: int, number: int, puts: Sequence[Put]) -> bytes:
    """Encode a batch, padded to whole pages. `seed` comes from `checksum_seed`."""
    parts = [b""]
    for database, key, record in puts:
        parts += (_PUT.pack(database, len(key), len(record)), key, record)
    parts[0] = _REST.pack(base, number, sum(map(len, parts)))
    summed = b"".join(parts)
    turn = _FIRST.pack(_MAGIC, crc32(summed, seed)) + summed
    return turn + bytes(-len(turn) % PAGE_BYTES)


def checksum_seed(disk_id: bytes) -> int:
    """Return the initial checksum value for the batches in a disk's journal."""
    return crc32(disk_id)


def decode_batches_after(data: bytes, seed: int, base: int) -> list[JournalBatch]:
    """Decode the batches that follow LMDB transaction `base`, or raise `JournalDamaged`."""
    turns: list[JournalBatch] = []
    at = PAGE_BYTES
    while (turn := _decode_batch_at(data, at, seed)) is not None:
        if (turn.base, turn.number) != (base, len(turns) + 1):
            break
        turns.append(turn)
        at = turn.end
    for place in range(at, len(data), PAGE_BYTES):
        later = _decode_batch_at(data, place, seed)
        if later is None or later.base < base:
            continue
        if later.base > base:
            raise JournalDamaged(
                f"it follows LMDB transaction {later.base}, but LMDB is at transaction {base}"
            )
        raise JournalDamaged(
            f"write {len(turns) + 1} is damaged, but the later write {later.number} is not"
        )
    return turns


def _decode_batch_at(data: bytes, at: int, seed: int) -> JournalBatch | None:
    """Decode the batch at offset `at`, or return None if it is missing or incomplete."""
    if at + BATCH_HEADER_BYTES > len(data):
        return None
    magic, expected = _FIRST.unpack_from(data, at)
    at += _FIRST.size
    base, number, size = _REST.unpack_from(data, at)
    end = at + _REST.size + size
    if magic != _MAGIC or end > len(data) or crc32(memoryview(data)[at:end], seed) != expected:
        return None
    return JournalBatch(
        base, number, _decode_puts(data, at + _REST.size, end), round_up_to_pages(end)
    )


def _decode_puts(data: bytes, at: int, end: int) -> list[Put]:
    puts = []
    while at < end:
        database, key_bytes, record_bytes = _PUT.unpack_from(data, at)
        at += _PUT.size
        key = data[at : at + key_bytes]
        at += key_bytes
        puts.append(Put(database, key, data[at : at + record_bytes]))
        at += record_bytes
    return puts
