"""The protocol for results: values by key, counters and chords.

An operation stands beside the command that it becomes. In operations, `key` and `group` are names
in the session's virtual host, of 1 to `key_bytes_max` bytes. In commands, these names and those of
a chord's parts are digests of 15 bytes (see `broker.results.routes`). `ttl_ms` is a time to live in
ms of entry time; 0 means none.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import ClassVar, Final, TypeAlias

from broker.wire.base import Answer, ClientCommand, ClientOperation, Command, Keys


class OnResult(ClientOperation, frozen=True):
    """Base class of the operations on one result or chord."""


class ToResults(Command, frozen=True):
    """Base class of the commands for results."""


# --- values -------------------------------------------------------------------------------


class PutResult(OnResult, frozen=True, tag=30):
    """Store a value under a key. Reply: whether it was stored; False if a final value stays."""

    carries: ClassVar[bool] = True
    key: str
    value: bytes
    ttl_ms: int = 0
    final: bool = False
    unless_final: bool = True  #: False: also over a final value


class ResultPut(ToResults, ClientCommand, frozen=True, tag=110):
    """Store a value under a key. Replies False if a final value stays, otherwise True."""

    carries: ClassVar[bool] = True
    key: bytes
    ttl_ms: int
    final: bool
    unless_final: bool  #: whether a final value that is there stays
    value: bytes  #: opaque to the broker
    is_of_task: bool = False  #: a full store may evict it


class DeleteResult(OnResult, frozen=True, tag=31):
    """Delete the value of a key. Reply: whether there was one."""

    key: str


class ResultDelete(ToResults, ClientCommand, frozen=True, tag=111):
    """Delete the value of a key. Replies whether there was one."""

    key: bytes


class IncrementResult(OnResult, frozen=True, tag=32):
    """Add to a counter. Reply: its new number. The value of a counter is this number in decimal."""

    key: str
    by: int = 1
    ttl_ms: int = 0  #: 0: as it was


class ResultIncrement(ToResults, ClientCommand, frozen=True, tag=112):
    """Add to a counter, which begins at 0. Replies the new number. ttl_ms 0: as it was."""

    key: bytes
    by: int
    ttl_ms: int


class ExpireResult(OnResult, frozen=True, tag=33):
    """Change the time to live of a value. Reply: whether there is a value."""

    key: str
    ttl_ms: int


class ResultExpire(ToResults, ClientCommand, frozen=True, tag=113):
    """Change the time to live of a value. Replies whether there is a value."""

    key: bytes
    ttl_ms: int


class GetResults(ClientOperation, frozen=True, tag=34):
    """Read the values of keys. Reply: for each key its value, None, or 0.

    0 means that there was no more room: ask for this key again.
    """

    keys: Keys


class WatchResults(ClientOperation, frozen=True, tag=35):
    """Watch keys for new values. Reply: for each key (shard, term, id, value).

    Values are as for `GetResults`.

    From then on a `Stored` comes for each value that is stored under these keys. This ends if the
    shard's leader is not that of `term` any more, or if a link was lost. After a `Resync` of the
    shard, send this operation again.
    """

    keys: Keys


class Stored(Answer, frozen=True, tag=11):
    """A value was stored under a key that this session watches."""

    shard: int
    key: str
    id: int  #: grows with each value of the key
    value: bytes


class UnwatchResults(ClientOperation, frozen=True, tag=36):
    """End what `WatchResults` with lower seqs began. Confirmed."""

    keys: Keys


# --- chords -------------------------------------------------------------------------------


class StartChord(OnResult, frozen=True, tag=37):
    """Begin a chord. Reply: its (count, size | None, claimed, ended)."""

    group: str
    size: int = 0  #: 0: not known yet
    ttl_ms: int = 0  #: of the whole chord; 0: as it was


class ChordStart(ToResults, ClientCommand, frozen=True, tag=114):
    """Set how many parts a chord has. A chord that has ended begins anew. Replies its progress."""

    group: bytes
    size: int  #: 0: not known yet
    ttl_ms: int  #: of the whole chord, from here on; 0: as it was


class AddChordPart(OnResult, frozen=True, tag=38):
    """Add a part to a chord. Reply: as for `StartChord`.

    `claimed` means that this session, and no other, has to go on with the chord's values.
    """

    carries: ClassVar[bool] = True
    group: str
    part: str
    value: bytes
    index: int = -1  #: its place among the values; -1: behind those that have one
    size: int = 0
    ttl_ms: int = 0


class ChordPart(ToResults, ClientCommand, frozen=True, tag=115):
    """Add a part to a chord, unless it has a part of this name. Replies its progress."""

    carries: ClassVar[bool] = True
    group: bytes
    part: bytes
    index: int  #: -1: none
    size: int
    ttl_ms: int
    value: bytes


class GrowChord(OnResult, frozen=True, tag=41):
    """Let a chord have one part more than its size. A name counts once. Reply: as for
    `StartChord`."""

    group: str
    part: str
    ttl_ms: int = 0


class ChordGrow(ToResults, ClientCommand, frozen=True, tag=117):
    """Let a chord have one part more than its size. A name counts once. Replies its progress."""

    group: bytes
    part: bytes
    ttl_ms: int


class GetChordValues(OnResult, frozen=True, tag=39):
    """Read some of a chord's values, in order. Reply: (values, where to go on or None)."""

    group: str
    start: int = 0
    progress: bool = False
    """Reply no values, but ([], None, progress): as for `StartChord`, or None without a chord.
    Nodes of earlier versions reply values."""


class EndChord(OnResult, frozen=True, tag=40):
    """End a chord and drop its values. Reply: None. That it has ended is remembered for its ttl."""

    group: str


class ChordEnd(ToResults, ClientCommand, frozen=True, tag=116):
    """End a chord and drop its values. That it has ended is remembered for its ttl."""

    group: bytes


class ResultsEvict(ToResults, frozen=True, tag=140):
    """Evict up to `count` of the oldest results, because a node is short of space."""

    COUNT_MAX: ClassVar[int] = 2000
    count: int


class ResultsSeal(ToResults, frozen=True, tag=141):
    """Move results from memory into a block, which is this command. See `broker.results.archive`.

    A slot stays vacant if its record has changed since the leader read it.
    """

    keys: bytes  #: the digest of each slot, joined
    records: bytes
    value: bytes  #: the values, in compressed pages
    stale: tuple[int, ...]  #: slots that stay vacant in any case
    skipped: bytes  #: digests of results that stay in memory permanently
    fingerprints: bytes  #: of the keys, for the index


class ResultRecall(ToResults, frozen=True, tag=142):
    """Move a result from a block back into memory, unless its slot is vacant."""

    block: int
    slot: int
    key: bytes
    record: bytes
    value: bytes


ResultUpkeep: TypeAlias = ResultsEvict | ResultsSeal | ResultRecall
_ValueOperation: TypeAlias = PutResult | DeleteResult | IncrementResult | ExpireResult | GetResults
_ChordOperation: TypeAlias = StartChord | AddChordPart | GrowChord | GetChordValues | EndChord
ResultOperation: TypeAlias = _ValueOperation | WatchResults | UnwatchResults | _ChordOperation
_ValueCommand: TypeAlias = ResultPut | ResultDelete | ResultIncrement | ResultExpire
_ChordCommand: TypeAlias = ChordStart | ChordPart | ChordEnd | ChordGrow
ResultCommand: TypeAlias = _ValueCommand | _ChordCommand

RESULT_CHANGES: Final[Mapping[type[ClientOperation], type[ResultCommand]]] = {
    PutResult: ResultPut,
    DeleteResult: ResultDelete,
    IncrementResult: ResultIncrement,
    ExpireResult: ResultExpire,
    StartChord: ChordStart,
    AddChordPart: ChordPart,
    GrowChord: ChordGrow,
    EndChord: ChordEnd,
}
"""Operation on results -> its command, which has digests instead of names."""
