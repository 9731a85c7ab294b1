"""Packs task history rows into blocks, with summaries that let searches skip blocks.

    value     zlib of msgpack [EndedTask, ...]
    summary   msgpack [kinds, prints, causes, masks_ids, has_reruns, roots, stopped_roots, salts,
                       has_truncated]
      kinds   each distinct (virtual host, queue, task, state, error)
      prints  fingerprints: 3 bytes of the CRC-32 of each distinct word, ID, worker, key and cause
      causes  msgpack [(kind, FailureCause), ...] for the failed tasks
      roots   the CRC-32 of each root ID that may be a periodic task's, so that one search can
              cover a thousand schedule entries; `stopped_roots` has those with a `STOPPED` run
      salts   the salts of the hidden arguments, whose word hashes count as words in `prints`

A block that lacks the fingerprint of a search term cannot contain the term. False positives occur
in one of several thousand blocks and cost only an unnecessary read.
"""

import struct
import zlib
from collections.abc import Collection, Iterable, Mapping, Sequence
from typing import Final

import msgspec

from broker.protocol import ProtocolError, decode_content
from broker.services.history.history import ROW_BYTES, Row
from broker.tasks.model.failure_causes import failure_of, mask_random_ids, plain_cause_of
from broker.tasks.model.hidden_arguments import may_lack_arguments
from broker.tasks.model.search_words import words_of
from broker.text.encoded_bodies import searchable_body
from broker.text.hashed_text import decode_hashed_text
from broker.wire.failure_folding import fold_causes
from broker.wire.task_ends import (
    FAILED,
    STOPPED,
    KeptMessage,
    ResultPlace,
    TaskEnd,
    is_derived_id,
    is_rerun,
    result_place_of,
)
from broker.wire.tasks import EndedTask, FailureCause, HistorySeal, HistoryThin, add_causes

BLOCK_ROWS: Final = 512
BLOCK_BYTES: Final = 96 << 10
"""Row count and size at which a block is full. The leader packs a block in a few milliseconds."""
FOLDED_BLOCK_CAUSES: Final = 5
"""Number of failure causes per `Kind` that stay separate when a block's rare causes are merged."""

Kind = tuple[str, str, str, int, str]


class Summary(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """An index of a block's contents, stored next to its rows."""

    kinds: Sequence[Kind]
    prints: bytes  #: empty only in a `SummaryCache` that has dropped them
    causes: bytes
    #: whether random IDs in the causes are masked; false in blocks from earlier releases
    masks_ids: bool = False
    has_reruns: bool = True  #: see `is_rerun`; true in blocks from earlier releases
    roots: bytes | None = None  #: None in blocks from earlier releases
    stopped_roots: bytes | None = None
    salts: tuple[bytes, ...] = ()
    #: a run has `HashedText.whole`, lacks some arguments, or has an encoded message or result, so
    #: an erasure must decode the rows; true in blocks from earlier releases
    has_truncated: bool = True


_encode = msgspec.msgpack.Encoder().encode
decode_rows: Final = msgspec.msgpack.Decoder(list[EndedTask]).decode
_decode_raw_rows = msgspec.msgpack.Decoder(list[tuple[int, str, str, msgspec.Raw]]).decode
_split_rows = msgspec.msgpack.Decoder(list[msgspec.Raw]).decode
decode_summary: Final = msgspec.msgpack.Decoder(Summary).decode
decode_causes: Final = msgspec.msgpack.Decoder(list[tuple[Kind, FailureCause]]).decode


class _Prints(msgspec.Struct, array_like=True, gc=False):
    kinds: msgspec.Raw
    prints: bytes


_decode_prints = msgspec.msgpack.Decoder(_Prints).decode


def decode_prints(summary: bytes) -> bytes:
    """Decode only the fingerprints of a summary."""
    return _decode_prints(summary).prints


def fingerprint(item: bytes) -> bytes:
    """Return the 3-byte hash that represents a word, ID or name in a block's summary."""
    return _fingerprints((item,))


def _fingerprints(items: Collection[bytes]) -> bytes:
    sums = bytearray(struct.pack(f"<{len(items)}I", *map(zlib.crc32, items)))
    del sums[3::4]
    return bytes(sums)


def kind_of(row: EndedTask) -> Kind:
    end = row.end
    return row.vhost, row.queue, end.task, end.state, end.error


def block_length(rows: list[Row], start: int) -> int:
    """Return the number of rows to pack into a block that begins at index `start`.

    Return 0 if there are not enough rows to fill a block.
    """
    size = 0
    for count, row in enumerate(rows[start : start + BLOCK_ROWS], start=1):
        size += len(row[3]) + ROW_BYTES
        if count == BLOCK_ROWS or size >= BLOCK_BYTES:
            return count
    return 0


def _joined(rows: Iterable[Row]) -> bytes:
    return _encode([(at_ms, vhost, queue, msgspec.Raw(end)) for at_ms, vhost, queue, end in rows])


def decode_open_rows(rows: Iterable[Row]) -> list[EndedTask]:
    """Decode in-memory rows into the same form that `decode_block` returns for a block."""
    return decode_rows(_joined(rows))


def decode_block(value: bytes) -> list[EndedTask]:
    """Decode the rows of a block, oldest first."""
    return decode_rows(zlib.decompress(value))


def decode_encoded_rows(value: bytes) -> list[Row]:
    """Return a block's rows as they were packed, with any fields that a later version added."""
    return unpack_rows(zlib.decompress(value))


def unpack_rows(data: bytes) -> list[Row]:
    """Like `decode_encoded_rows`, for a value that is already decompressed."""
    rows = _decode_raw_rows(data)
    return [(at_ms, vhost, queue, bytes(end)) for at_ms, vhost, queue, end in rows]


def row_numbers(block: HistorySeal) -> Sequence[int]:
    """Return the numbers of a block's rows, in order."""
    if isinstance(block, HistoryThin):
        return [block.first + offset for offset in block.offsets]
    return range(block.first, block.first + block.count)


def pack_marks(offsets: Iterable[int]) -> bytes:
    """Return the bitmap of the rows at these distinct offsets in a block."""
    bits = sum(1 << offset for offset in offsets)
    return bits.to_bytes((bits.bit_length() + 7) // 8, "little")


def _select(block: HistorySeal, marks: bytes) -> tuple[list[int], bytes]:
    offsets = [
        8 * at + bit for at, byte in enumerate(marks) if byte for bit in range(8) if byte >> bit & 1
    ]
    rows = _split_rows(zlib.decompress(block.value))
    return [block.first + each for each in offsets], _encode([rows[each] for each in offsets])


def numbered_rows(block: HistorySeal, marks: bytes | None = None) -> list[tuple[int, EndedTask]]:
    """Decode all rows of a block, or only those in a bitmap, and pair them with their numbers."""
    if marks is None:
        return list(zip(row_numbers(block), decode_block(block.value), strict=True))
    numbers, data = _select(block, marks)
    return list(zip(numbers, decode_rows(data), strict=True))


def marked_encoded_rows(block: HistorySeal, marks: bytes) -> dict[int, Row]:
    """Return the rows in a bitmap as they were packed, by number."""
    numbers, data = _select(block, marks)
    return dict(zip(numbers, unpack_rows(data), strict=True))


def thin_command(first: int, before: int, rows: Mapping[int, Row], revision: int) -> HistoryThin:
    """Build the command that keeps only `rows` of the numbers from `first` up to `before`."""
    kept = list(rows.values())
    if not kept:
        return HistoryThin(first, before - first, b"", b"", revision)
    sealed = seal_command(first, kept)
    return HistoryThin(
        *(first, before - first, sealed.summary, sealed.value, revision),
        offsets=tuple(number - first for number in rows),
        oldest_ms=kept[0][0],
        newest_ms=kept[-1][0],
    )


def seal_command(first: int, rows: list[Row], revision: int = 0) -> HistorySeal:
    """Build the command that replaces rows with a block. `first` is the first row's number."""
    data = _joined(rows)
    summary = _summary(decode_rows(data))
    if any(result_place_of(row[3]) is ResultPlace.UNREADABLE for row in rows):
        summary = msgspec.structs.replace(summary, has_truncated=True)
    return HistorySeal(first, len(rows), _encode(summary), zlib.compress(data, 1), revision)


def _summary(rows: list[EndedTask]) -> Summary:
    ends = [row.end for row in rows]
    names = {end.task_id for end in ends}
    for end in ends:
        names.update((end.parent_id, end.root_id, end.group_id, end.worker, end.key))
    names.update([id for each in {f for end in ends for f in end.followers} for id in each.ids])
    plain_causes = {plain_cause_of(end) for end in ends if end.error or end.message}
    names.update(plain_causes, map(mask_random_ids, plain_causes))
    texts = {end.arguments for end in ends}
    texts.update([text for end in ends for text in (end.task, end.worker, end.key)])
    texts.update([text for end in ends for text in (end.error, end.message) if text])
    hashed = [decode_hashed_text(end.kept) for end in ends if isinstance(end.kept, bytes)]
    hashes = {each for text in set(hashed) for each in text.split_hashes()}
    # Sorted, so that the same rows give the same block in every process.
    items = sorted({*words_of(" ".join(texts)), *map(str.encode, names), *hashes})
    kinds = tuple(dict.fromkeys(map(kind_of, rows)))
    has_reruns = any(map(is_rerun, ends))
    return Summary(
        kinds,
        _fingerprints(items),
        _causes(rows),
        masks_ids=True,
        has_reruns=has_reruns,
        roots=_pack_roots(ends),
        stopped_roots=_pack_roots(end for end in ends if end.state in STOPPED),
        salts=tuple(sorted({text.salt for text in hashed})),
        has_truncated=any(text.whole or text.is_partial for text in hashed)
        or any(_is_encoded(end.kept.payload) for end in ends if isinstance(end.kept, KeptMessage))
        or any(may_lack_arguments(end) for end in ends if end.kept is None),
    )


def _is_encoded(payload: bytes) -> bool:
    try:
        content = decode_content(payload)
    except ProtocolError:
        return False
    if content.headers.get("compression"):
        return True
    return not searchable_body(content.properties, content.headers, content.body).is_whole


def root_checksums(ids: Iterable[str]) -> set[int]:
    """Return the numbers that stand for root IDs in a summary, which omits random IDs."""
    return {zlib.crc32(id.encode()) for id in ids if is_derived_id(id)}


def _pack_roots(ends: Iterable[TaskEnd]) -> bytes:
    sums = sorted(root_checksums(end.root_id or end.task_id for end in ends))
    return struct.pack(f"<{len(sums)}I", *sums)


def unpack_roots(packed: bytes) -> tuple[int, ...]:
    return struct.unpack(f"<{len(packed) // 4}I", packed)


def _causes(rows: list[EndedTask]) -> bytes:
    causes: dict[Kind, dict[tuple[str, str], FailureCause]] = {}
    for row in rows:
        if row.end.state in FAILED:
            add_causes(causes.setdefault(kind_of(row), {}), [failure_of(row)])
    return _packed({kind: known.values() for kind, known in causes.items()})


def with_masked_ids(packed: bytes) -> bytes:
    """Mask random IDs in a block's failure causes, which earlier releases stored unmasked."""
    causes: dict[Kind, dict[tuple[str, str], FailureCause]] = {}
    for kind, failure in decode_causes(packed):
        failure.cause = mask_random_ids(failure.cause)
        add_causes(causes.setdefault(kind, {}), [failure])
    return _packed({kind: known.values() for kind, known in causes.items()})


def with_rare_causes_folded(packed: bytes) -> bytes:
    """Merge a block's rare failure causes, so that only the most frequent ones stay separate."""
    causes: dict[Kind, list[FailureCause]] = {}
    for kind, failure in decode_causes(packed):
        causes.setdefault(kind, []).append(failure)
    for kind, failures in causes.items():
        repeated = sum(each.count > 1 for each in failures)
        causes[kind] = fold_causes(failures, min(repeated, FOLDED_BLOCK_CAUSES))
    return _packed(causes)


def _packed(causes: Mapping[Kind, Iterable[FailureCause]]) -> bytes:
    listed = [(kind, failure) for kind, failures in causes.items() for failure in failures]
    return _encode(listed) if listed else b""
