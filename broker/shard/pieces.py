"""Incremental msgpack encoding of a large state, so that a checkpoint does not stall the node.

The output is identical to what msgspec would produce in a single call.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from itertools import chain, islice
from typing import Any, Final

import msgspec

PIECE_BYTES: Final = 256 << 10
ITEMS_PER_PIECE: Final = 2048


class Deferred:
    """A lazily encoded value. It must not reference state that later entries can modify.

    It may be nested in lists and array-like structs.
    """

    __slots__ = ("pieces",)

    def __init__(self, pieces: Iterable[bytes]) -> None:
        self.pieces = pieces


class _ContainsDeferred(Exception):
    """Interrupts the encoding of a value that has a `Deferred` part."""


def defer_binary(pieces: Iterable[bytes], size: int) -> Any:
    """Return a binary value of `size` bytes for `encode_in_pieces`: `Deferred` if it is large."""
    if size <= PIECE_BYTES:
        return b"".join(pieces)
    return Deferred(chain([_binary_header(size)], pieces))


def array_header(length: int) -> bytes:
    if length < 16:
        return bytes([0x90 | length])
    return b"\xdc" + length.to_bytes(2, "big") if length < 1 << 16 else b"\xdd" + _uint32(length)


def encode_binary_pieces(items: Sequence[bytes], item_bytes: int) -> Iterator[bytes]:
    """Encode `items` as one concatenated msgpack binary value, and yield it in pieces.

    Each item must be `item_bytes` long.
    """
    yield _binary_header(len(items) * item_bytes)
    yield from _joined(items)


def encode_array_pieces(items: Iterable[bytes], count: int) -> Iterator[bytes]:
    """Yield the pieces of a msgpack array of `count` already encoded items."""
    yield array_header(count)
    yield from _joined(items)


def encode_in_pieces(struct: msgspec.Struct) -> Iterator[memoryview]:
    """Encode an array-like struct in pieces. Only `Deferred` values are encoded lazily."""
    parts = _encode_items(msgspec.structs.astuple(struct))
    return (
        memoryview(piece)[at : at + PIECE_BYTES]
        for part in parts
        for piece in part
        for at in range(0, len(piece), PIECE_BYTES)
    )


def _encode_items(items: Sequence[Any]) -> list[Iterable[bytes]]:
    """Return the parts of a msgpack array, with everything but its `Deferred` values encoded."""
    parts: list[Iterable[bytes]] = [[array_header(len(items))]]
    for item in items:
        if isinstance(item, Deferred):
            parts.append(item.pieces)
            continue
        try:
            parts.append([msgspec.msgpack.encode(item, enc_hook=_signal_deferred)])
        except _ContainsDeferred:
            parts += _encode_items(item if type(item) is list else msgspec.structs.astuple(item))
    return parts


def _signal_deferred(value: object) -> None:
    assert isinstance(value, Deferred), f"a checkpoint cannot contain a {type(value).__name__}"
    raise _ContainsDeferred


def _binary_header(size: int) -> bytes:
    if size < 1 << 8:
        return bytes([0xC4, size])
    return b"\xc5" + size.to_bytes(2, "big") if size < 1 << 16 else b"\xc6" + _uint32(size)


def _joined(items: Iterable[bytes]) -> Iterator[bytes]:
    left = iter(items)
    while piece := b"".join(islice(left, ITEMS_PER_PIECE)):
        yield piece


def _uint32(number: int) -> bytes:
    return number.to_bytes(4, "big")
