"""The checkpoint format of the result store."""

from collections.abc import Iterable, Iterator

import msgspec

from broker.core.shard.incremental_encoding import array_header, encode_binary_pieces
from broker.services.results.archive.blocks import Block
from broker.services.results.records import KEY_BYTES, RECORD_BYTES


class ResultsState(msgspec.Struct, frozen=True, array_like=True):
    """The state of the result store, without value bodies.

    The order of the digests in a bucket is preserved, because `process_timers` removes them in that
    order.
    """

    keys: bytes = b""
    records: bytes = b""
    chords: list[msgspec.Raw] = []  #: encoded `ChordState` objects
    buckets: list[tuple[int, bytes]] = []  #: (expires_ms, digests)
    blocks: list[Block] = []  #: only in checkpoint format 2


decode_state = msgspec.msgpack.Decoder(ResultsState).decode


def encode_state(
    keys: list[bytes],
    records: list[bytes],
    chords: Iterable[bytes],
    buckets: list[tuple[int, list[bytes]]],
    blocks: bytes,
) -> Iterator[bytes]:
    """Yield an encoded `ResultsState` in chunks.

    `chords` and `blocks` are already encoded. Empty `blocks` produce checkpoint format 1.
    """
    yield array_header(5 if blocks else 4)
    yield from encode_binary_pieces(keys, KEY_BYTES)
    yield from encode_binary_pieces(records, RECORD_BYTES)
    yield from chords
    yield array_header(len(buckets))
    for expires_ms, digests in buckets:
        yield array_header(2) + msgspec.msgpack.encode(expires_ms)
        yield from encode_binary_pieces(digests, KEY_BYTES)
    yield blocks
