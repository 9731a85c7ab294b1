"""Incremental msgpack encoding of a large state, so that a checkpoint does not stall the node.

The output is identical to what msgspec would produce in a single call.
"""

from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from itertools import chain, islice
from typing import Any, Final

import msgspec

from broker.core.structures.due_times import DueTimes
from broker.core.structures.sorted_ids import SortedPairs

PIECE_BYTES: Final = 256 << 10
ITEMS_PER_PIECE: Final = 2048


class Deferred:
    """A lazily encoded value. It must not reference state that later entries can modify.

    It may be nested in lists, tuples and array-like structs.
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


def defer_pairs(pairs: SortedPairs) -> tuple[Any, Any]:
    """Return `pairs.packed()` for `encode_in_pieces`."""
    size = 8 * len(pairs)
    if size <= PIECE_BYTES:
        return pairs.packed()
    firsts, seconds = pairs.capture()
    return defer_binary(firsts, size), defer_binary(seconds, size)


def defer_times(times: DueTimes) -> Any:
    """Return `times.packed()` for `encode_in_pieces`."""
    size = 32 * len(times)
    return times.packed() if size <= PIECE_BYTES else defer_binary(times.capture(), size)


def defer_list(items: Iterable[object], count: int) -> Any:
    """Return a list of `count` items for `encode_in_pieces`: `Deferred` if it is long."""
    if count <= ITEMS_PER_PIECE:
        return list(items)
    return Deferred(chain([array_header(count)], _encode_batches(iter(items))))


def defer_call(build: Callable[[], object], count: int) -> Any:
    """Return `build()` for `encode_in_pieces`: `Deferred` if it must read many (`count`) items."""

    def encode() -> Iterator[bytes]:
        _, *parts = _encode_items([build()])
        yield from chain(*parts)

    return build() if count <= ITEMS_PER_PIECE else Deferred(encode())


def defer_sorted(values: Mapping[int, object]) -> Any:
    """Return `sorted(values.items())` for `encode_in_pieces`. The values must be immutable."""
    if len(values) <= ITEMS_PER_PIECE:
        return sorted(values.items())
    copy, count = dict(values), len(values)
    return defer_call(lambda: defer_list(((key, copy[key]) for key in sorted(copy)), count), count)


def _encode_batches(items: Iterator[object]) -> Iterator[bytes]:
    while batch := list(islice(items, ITEMS_PER_PIECE)):
        yield msgspec.msgpack.encode(batch)[len(array_header(len(batch))) :]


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


def encode_in_pieces(struct: msgspec.Struct, fields: int | None = None) -> Iterator[memoryview]:
    """Encode an array-like struct in pieces. Only `Deferred` values are encoded lazily.

    `fields` limits the output to that many of the first fields.
    """
    parts = _encode_items(msgspec.structs.astuple(struct)[:fields])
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
            is_struct = isinstance(item, msgspec.Struct)
            parts += _encode_items(msgspec.structs.astuple(item) if is_struct else item)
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
