"""Encodes a large state in pieces, over several ticks. The bytes are those that msgspec writes."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from itertools import islice
from typing import Final, NamedTuple

import msgspec

PIECE_BYTES: Final = 256 << 10
ITEMS_PER_PIECE: Final = 2048


class Deferred(NamedTuple):
    """A field that is encoded later. It must not refer to anything that entries change."""

    pieces: Iterable[bytes]


def array_header(length: int) -> bytes:
    if length < 16:
        return bytes([0x90 | length])
    return b"\xdc" + length.to_bytes(2, "big") if length < 1 << 16 else b"\xdd" + _four(length)


def joined_as_binary(items: Sequence[bytes], item_bytes: int) -> Iterator[bytes]:
    """Yield one binary string of items that all have this size."""
    size = len(items) * item_bytes
    if size < 1 << 8:
        yield bytes([0xC4, size])
    else:
        yield b"\xc5" + size.to_bytes(2, "big") if size < 1 << 16 else b"\xc6" + _four(size)
    yield from _joined(items)


def encoded_as_array(items: Iterable[bytes], count: int) -> Iterator[bytes]:
    """Yield an array of items that are encoded already."""
    yield array_header(count)
    yield from _joined(items)


def pieces_of(struct: msgspec.Struct) -> Iterator[memoryview]:
    """Encode an array-like struct now, except for its `Deferred` fields."""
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


def _four(number: int) -> bytes:
    return number.to_bytes(4, "big")
