"""A chord: the parts of a group that have arrived, and the session that may go on with them.

begun --part--> counting --count reaches size--> claimed --end--> ended
                                          ^             |
                                          +-------------+  the session ends

The size comes with the start or with a part, whichever is first. The chord can also grow: each
new name for that adds one to its size. Each part has a name and counts once.

The command that completes the chord claims it. Only the holder of the claim goes on with the
values. The holder is a session together with the part that it brought, because a session may have
many threads. If the session ends before the chord does, the claim is free again. Then the next
one to bring a part gets it, even if the part is a repeat.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from dataclasses import dataclass, field
from itertools import chain

import msgspec

from broker.structures.paged_dict import PagedDict

PART_BYTES = 15
_INDEX_BYTES = 7
INDEX_MAX = (1 << 8 * _INDEX_BYTES) - 2
_NO_INDEX = INDEX_MAX + 1
DECODED_MAX = 256
SMALL_WEIGHT = 128
"""A chord with more parts would take too long to decode for each further one."""


@dataclass(slots=True)
class Chord:
    """The state of one chord, until it has ended."""

    size: int = 0  #: 0 if not known yet
    claimed: int = 0  #: the session that has the claim; 0 if none has
    claimed_by: bytes = b""  #: the part with which that session came; b"" if it was a start
    expires_ms: int = 0  #: entry time; 0 if the chord does not expire
    parts: dict[bytes, bytes] = field(default_factory=dict)
    """Digest of a part's name -> index and command id, big-endian, so that the bytes sort like
    them."""
    grown: dict[bytes, None] = field(default_factory=dict)
    """Digests of the names by which the chord has grown beyond its size."""

    @property
    def total(self) -> int:
        """How many parts the chord has in the end; 0 if that is not known yet."""
        return self.size + len(self.grown) if self.size else 0

    @property
    def weight(self) -> int:
        """How many results this chord counts for, not counting itself."""
        return len(self.parts) + len(self.grown)

    def ids(self) -> list[int]:
        """Return the ids of the commands that carried the parts: by index, then in order of
        arrival."""
        return [
            int.from_bytes(place[_INDEX_BYTES:], "big") for place in sorted(self.parts.values())
        ]


class ChordState(msgspec.Struct, frozen=True, array_like=True):
    """A chord in a checkpoint."""

    group: bytes
    size: int
    claimed: int
    expires_ms: int
    parts: bytes  #: digests of their names
    places: bytes
    claimed_by: bytes = b""
    grown: bytes = b""  #: digests


def place_of(index: int, id: int) -> bytes:
    """Return the sort key of a part. A part without an index (-1) comes last."""
    at = index if 0 <= index <= INDEX_MAX else _NO_INDEX
    return at.to_bytes(_INDEX_BYTES, "big") + id.to_bytes(8, "big")


class ChordTable:
    """The open chords, in the order of their start.

    Most are kept in their encoded form. That takes a third of the memory, and a checkpoint only has
    to join them.
    """

    def __init__(self, encoded: Iterable[msgspec.Raw] = ()) -> None:
        self._encoded = PagedDict()  #: outdated for the chords that are decoded
        for each in encoded:
            self._encoded[_state.decode(each).group] = bytes(each)
        self._decoded: dict[bytes, Chord] = {}
        self._large: dict[bytes, Chord] = {}  #: these stay decoded

    def __len__(self) -> int:
        return len(self._encoded)

    def __contains__(self, group: bytes) -> bool:
        return group in self._encoded

    def __iter__(self) -> Iterator[bytes]:
        return iter(self._encoded)

    def get(self, group: bytes) -> Chord | None:
        """Return a chord. The caller may change it until it gets or creates another one."""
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
        """Yield all chords, only to read them."""
        for group, encoded in self._encoded.items():
            chord = self._decoded.get(group) or self._large.get(group)
            yield group, chord or chord_from(_state.decode(encoded))

    def values(self) -> Iterator[Chord]:
        return (chord for _, chord in self.items())

    def encoded(self) -> Iterator[bytes]:
        """Return the chords as they are now, however late the caller iterates."""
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
    parts = dict(zip(_digests(state.parts), _digests(state.places), strict=True))
    grown = dict.fromkeys(_digests(state.grown))
    return Chord(state.size, state.claimed, state.claimed_by, state.expires_ms, parts, grown)


def _digests(joined: bytes) -> list[bytes]:
    """Split joined digests, or joined sort keys, which are as long as digests."""
    return [joined[at : at + PART_BYTES] for at in range(0, len(joined), PART_BYTES)]
