"""Incremental msgpack encoding of a large state, so that a checkpoint does not stall the node.

The output is identical to what msgspec would produce in a single call.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from itertools import islice
from typing import Final, NamedTuple

import msgspec

PIECE_BYTES: Final = 256 << 10
ITEMS_PER_PIECE: Final = 2048


class Deferred(NamedTuple):
    """A lazily encoded field. It must not reference state that later entries can modify."""

    pieces: Iterable[bytes]


def array_header(length: int) -> bytes:
    if length < 16:
        return bytes([0x90 | length])
    return b"\xdc" + length.to_bytes(2, "big") if length < 1 << 16 else b"\xdd" + _uint32(length)


def encode_binary_pieces(items: Sequence[bytes], item_bytes: int) -> Iterator[bytes]:
    """Encode `items` as one concatenated msgpack binary value, and yield it in pieces.

    Each item must be `item_bytes` long.
    """
    size = len(items) * item_bytes
    if size < 1 << 8:
        yield bytes([0xC4, size])
    else:
        yield b"\xc5" + size.to_bytes(2, "big") if size < 1 << 16 else b"\xc6" + _uint32(size)
    yield from _joined(items)


def encode_array_pieces(items: Iterable[bytes], count: int) -> Iterator[bytes]:
    """Yield the pieces of a msgpack array of `count` already encoded items."""
    yield array_header(count)
    yield from _joined(items)


def encode_in_pieces(struct: msgspec.Struct) -> Iterator[memoryview]:
    """Encode an array-like struct in pieces. Only `Deferred` fields are encoded lazily."""
    values = msgspec.structs.astuple(struct)
    fields = [
        value.pieces if isinstance(value, Deferred) else [msgspec.msgpack.encode(value)]
        for value in values
    ]
    return (
        memoryview(piece)[at : at + PIECE_BYTES]
        for field in ([array_header(len(values))], *fields)
        for piece in field
        for at in range(0, len(piece), PIECE_BYTES)
    )


def _joined(items: Iterable[bytes]) -> Iterator[bytes]:
    left = iter(items)
    while piece := b"".join(islice(left, ITEMS_PER_PIECE)):
        yield piece


def _uint32(number: int) -> bytes:
    return number.to_bytes(4, "big")
