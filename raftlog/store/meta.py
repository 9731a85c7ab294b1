"""Corruption check for the two meta pages of an LMDB file.

    page 0, page 1    @16 magic u32 | version u32 | ... | @40 page size u32 | ...
                      @128 root of the main database u64 | ... | @144 transaction ID u64
    root page         ... "turn" | sealed record of the same transaction ID | ...

Each commit overwrites the older meta page. The transaction ID is even on page 0 and odd on page 1,
and LMDB uses the page with the higher ID. A single flipped bit could therefore make LMDB silently
roll back one transaction and lose acknowledged entries and votes.

To detect this, every transaction also stores its ID in the main database, which fits in a single
page. The meta page points to that page, and LMDB does not reuse the pages of its last two
transactions, so each meta page can be checked against its root page.

LMDB itself creates a mismatch in one case: when writing a meta page fails, it restores the page's
old transaction ID but not its old root. Since that looks like corruption, it is accepted only if
the store recorded that the commit failed.

LMDB writes integers in native byte order.
"""

from collections.abc import Callable
from struct import Struct, calcsize

from raftlog.record import pack_txn_id, seal

TXN_ID_KEY = b"turn"
"""Key in the main database under which each transaction stores its ID."""

MAGIC = 0xBEEFC0DE
DATA_FORMAT = 1
"""Data format version of LMDB 0.9, the only one that this module supports."""

META_BYTES = 152

_MAGIC_VERSION = Struct("=II")
_PAGE_BYTES = Struct("=I")
_NUMBER = Struct("=Q")
_MAGIC_AT, _PAGE_BYTES_AT, _ROOT_AT, _TXN_ID_AT = 16, 40, 128, 144
_FORMAT_WITHIN = 64
_NO_ROOT = (1 << 64) - 1


class UnsupportedFormat(ValueError):
    """An LMDB file has an unsupported data format. The message names the format."""


class MetaDamaged(ValueError):
    """The meta pages are inconsistent with each other or with their root pages."""


def seal_txn_id(turn: int) -> bytes:
    """Return the checksummed record that stores the transaction ID `turn` under `TXN_ID_KEY`."""
    return seal(TXN_ID_KEY, pack_txn_id(turn))


def check_meta_pages(read: Callable[[int, int], bytes], failed_turn: int = 0) -> bool:
    """Verify the two meta pages of an LMDB file.

    A file that is not an LMDB file passes this check; LMDB rejects it later.

    Args:
        read: Function that takes (offset, count) and returns that part of the file.
        failed_turn: ID of a transaction whose commit is known to have failed, or 0.

    Returns:
        True if the failed commit modified the older page. LMDB ignores that page, and the
        next commit must overwrite it.

    Raises:
        MetaDamaged: The meta pages are corrupt.
        UnsupportedFormat: The file was written by an incompatible version of LMDB.
    """
    first = read(0, META_BYTES)
    if _format_of(first) not in (0, DATA_FORMAT):
        raise UnsupportedFormat(f"LMDB's data format {_format_of(first)}, not {DATA_FORMAT}")
    if len(first) < META_BYTES or not _is_supported(first) or calcsize("P") != 8:
        return False
    (page_bytes,) = _PAGE_BYTES.unpack_from(first, _PAGE_BYTES_AT)
    second = read(page_bytes, META_BYTES)
    if len(second) < META_BYTES or not _is_supported(second):
        raise MetaDamaged(f"the second meta page is missing at offset {page_bytes}")
    even, odd = _txn_id_of(first), _txn_id_of(second)
    if even == odd == 0:
        return False  # nothing has been committed yet
    if even % 2 or not odd % 2 or abs(even - odd) != 1:
        raise MetaDamaged(f"their transaction IDs, {even} and {odd}, are not consecutive")
    put_back = False
    for meta, turn in ((first, even), (second, odd)):
        (root,) = _NUMBER.unpack_from(meta, _ROOT_AT)
        if turn == 0:
            whole = root == _NO_ROOT
        else:
            page = _page(read, root, page_bytes)
            whole = TXN_ID_KEY + seal_txn_id(turn) in page
            if not whole and turn == failed_turn - 2 and max(even, odd) == failed_turn - 1:
                whole = put_back = TXN_ID_KEY + seal_txn_id(failed_turn) in page
        if not whole:
            raise MetaDamaged(
                f"the meta page of transaction {turn} refers to page {root}, which that "
                "transaction did not write"
            )
    return put_back


def _is_supported(meta: bytes) -> bool:
    return _MAGIC_VERSION.unpack_from(meta, _MAGIC_AT) == (MAGIC, DATA_FORMAT)


def _format_of(beginning: bytes) -> int:
    """Return the data format version from the start of an LMDB file, or 0 for other files.

    The position of the version field differs between LMDB versions, so this searches for it.
    """
    for at in range(0, min(len(beginning), _FORMAT_WITHIN) - _MAGIC_VERSION.size + 1, 4):
        magic, version = _MAGIC_VERSION.unpack_from(beginning, at)
        if magic == MAGIC:
            return int(version)
    return 0


def _txn_id_of(meta: bytes) -> int:
    (turn,) = _NUMBER.unpack_from(meta, _TXN_ID_AT)
    return int(turn)


def _page(read: Callable[[int, int], bytes], number: int, page_bytes: int) -> bytes:
    offset = number * page_bytes
    # A corrupt page number can exceed the largest valid file offset.
    return read(offset, page_bytes) if offset < 1 << 62 else b""
