"""Chord state: the parts that have arrived, and the session that may complete the chord.

    started --part--> counting --count reaches size--> claimed --end--> ended
                                            ^             |
                                            +-------------+  the session ends

The size is set by the start command or by a part, whichever comes first. A chord can also grow by
one for each new part name that is added to it. Every part has a name and is counted once.

The command that completes the count claims the chord, and only the claim holder may process the
values. Because a session can have many threads, the holder is identified by its session and the
part that it reported. If the session ends before the chord does, the claim is released and goes to
the next caller that reports a part, even a duplicate.
"""

import struct
from bisect import insort
from collections.abc import Iterable, Iterator
from dataclasses import dataclass, field
from itertools import chain, islice

import msgspec

from broker.core.structures.paged_dict import PagedDict
from broker.services.results.records import split

PART_BYTES = 15
_INDEX_BYTES = 7
INDEX_MAX = (1 << 8 * _INDEX_BYTES) - 2
_NO_INDEX = INDEX_MAX + 1
_COMMAND_ID = struct.Struct(f">{_INDEX_BYTES}xQ")
DECODED_MAX = 256
SMALL_WEIGHT = 128
"""Number of parts above which a chord is kept decoded in memory.

Decoding a larger chord again for each arriving part would be too slow.
"""


@dataclass(slots=True)
class Chord:
    """The state of one open chord."""

    size: int = 0  #: 0 if not yet known
    claimed: int = 0  #: session that holds the claim, or 0
    claimed_by: bytes = b""  #: part that made the claim; b"" for a start command
    expires_ms: int = 0  #: in log entry time; 0 for no expiry
    parts: dict[bytes, bytes] = field(default_factory=dict)
    """The parts received so far. Maps the digest of a part's name to the part's index and command
    id, which are stored big-endian so that the values sort in header order.
    """
    grown: dict[bytes, None] = field(default_factory=dict)
    """Digests of the part names that were added beyond the initial size."""
    _sorted: list[bytes] = field(init=False)  #: the values of `parts`, in header order

    def __post_init__(self) -> None:
        self._sorted = sorted(self.parts.values())

    @property
    def total(self) -> int:
        """Total number of expected parts, or 0 if the size is not yet known."""
        return self.size + len(self.grown) if self.size else 0

    @property
    def is_complete(self) -> bool:
        """Whether all expected parts have arrived."""
        return 0 < self.total <= len(self.parts)

    @property
    def weight(self) -> int:
        """Number of items that the chord adds to the store's size, excluding the chord itself."""
        return len(self.parts) + len(self.grown)

    def add_part(self, name: bytes, index: int, id: int) -> None:
        """Add a new part, which the command `id` has stored."""
        place = self.parts[name] = part_sort_key(index, id)
        insort(self._sorted, place)

    def ids(self, start: int = 0, end: int | None = None) -> list[int]:
        """Return a slice of the command ids of the parts, sorted by index, then arrival."""
        return _command_ids(self._sorted[start:end])

    def ascending_ids(self) -> list[int]:
        """Return the command ids of all parts, in order of arrival."""
        return _command_ids(self.parts.values())


def _command_ids(places: Iterable[bytes]) -> list[int]:
    return [id for (id,) in _COMMAND_ID.iter_unpack(b"".join(places))]


class ChordState(msgspec.Struct, frozen=True, array_like=True):
    """The serialized form of a chord, as stored in a checkpoint."""

    group: bytes
    size: int
    claimed: int
    expires_ms: int
    parts: bytes  #: concatenated digests of the part names
    places: bytes
    claimed_by: bytes = b""
    grown: bytes = b""  #: concatenated digests


def part_sort_key(index: int, id: int) -> bytes:
    """Return a part's sort key. Parts without an index (-1) sort last."""
    at = index if 0 <= index <= INDEX_MAX else _NO_INDEX
    return at.to_bytes(_INDEX_BYTES, "big") + id.to_bytes(8, "big")


class ChordTable:
    """The unfinished chords of a shard, in the order in which they were started.

    Most chords are kept encoded, which takes a third of the memory and lets a checkpoint simply
    concatenate them.
    """

    def __init__(self, encoded: Iterable[msgspec.Raw] = ()) -> None:
        self._encoded = PagedDict()  #: stale for chords that are currently decoded
        self._decoded: dict[bytes, Chord] = {}
        self._large: dict[bytes, Chord] = {}  #: chords that stay decoded
        for each in encoded:
            state = _state.decode(each)
            self._encoded[state.group] = bytes(each)
            if len(state.parts) > SMALL_WEIGHT * PART_BYTES:  # too slow to decode while serving
                self._large[state.group] = chord_from(state)

    def __len__(self) -> int:
        return len(self._encoded)

    def __contains__(self, group: bytes) -> bool:
        return group in self._encoded

    def __iter__(self) -> Iterator[bytes]:
        return iter(self._encoded)

    def get(self, group: bytes) -> Chord | None:
        """Return a chord, or None. The caller may modify it until the next `get` or `create`."""
        chord = self._decoded.get(group) or self._large.get(group)
        if chord is None and (encoded := self._encoded.get(group)) is not None:
            chord = self._keep_decoded(group, chord_from(_state.decode(encoded)))
        return chord

    def create(self, group: bytes) -> Chord:
        self._encoded[group] = b""
        return self._keep_decoded(group, Chord())

    def pop(self, group: bytes) -> Chord:
        encoded = self._encoded.pop(group)
        chord = self._decoded.pop(group, None) or self._large.pop(group, None)
        return chord or chord_from(_state.decode(encoded))

    def items(self) -> Iterator[tuple[bytes, Chord]]:
        """Yield each group digest and its chord. The chords must not be modified."""
        for group, encoded in self._encoded.items():
            chord = self._decoded.get(group) or self._large.get(group)
            yield group, chord or chord_from(_state.decode(encoded))

    def first_parts(self, start: int) -> Iterator[tuple[bytes, int | None]]:
        """Yield each group digest from position `start`, and the command id of its first part."""
        for group in islice(self._encoded, start, None):
            if (chord := self._decoded.get(group) or self._large.get(group)) is not None:
                place = next(iter(chord.parts.values()), b"")
            else:
                place = _state.decode(self._encoded.get(group) or b"").places[:PART_BYTES]
            yield group, int.from_bytes(place[_INDEX_BYTES:], "big") if place else None

    def values(self) -> Iterator[Chord]:
        return (chord for _, chord in self.items())

    def encoded(self) -> Iterator[bytes]:
        """Return an iterator over a snapshot of the encoded chords, unaffected by later changes."""
        for group, chord in chain(self._decoded.items(), self._large.items()):
            self._encoded[group] = _encode(group, chord)
        return chain.from_iterable(map(dict.values, self._encoded.snapshot()))

    def _keep_decoded(self, group: bytes, chord: Chord) -> Chord:
        if len(self._decoded) >= DECODED_MAX:
            for other, each in self._decoded.items():
                if each.weight > SMALL_WEIGHT:
                    self._large[other] = each
                else:
                    self._encoded[other] = _encode(other, each)
            self._decoded.clear()
        self._decoded[group] = chord
        return chord


_state = msgspec.msgpack.Decoder(ChordState)


def _encode(group: bytes, chord: Chord) -> bytes:
    digests, places = b"".join(chord.parts), b"".join(chord.parts.values())
    fields = (chord.size, chord.claimed, chord.expires_ms, digests, places, chord.claimed_by)
    return msgspec.msgpack.encode(ChordState(group, *fields, b"".join(chord.grown)))


def chord_from(state: ChordState) -> Chord:
    parts = dict(zip(split(state.parts, PART_BYTES), split(state.places, PART_BYTES), strict=True))
    grown = dict.fromkeys(split(state.grown, PART_BYTES))
    return Chord(state.size, state.claimed, state.claimed_by, state.expires_ms, parts, grown)
