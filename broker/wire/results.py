"""Protocol for the result store: values, counters and chords.

Each operation is defined next to its command. In operations, `key` and `group` are names of 1 to
`key_bytes_max` bytes in the session's virtual host. In commands, these names and the names of chord
parts are 15-byte digests (see `broker.services.results.routes`). `ttl_ms` is a time to live,
measured in log time, where 0 means no expiry.
"""

from collections.abc import Mapping
from typing import ClassVar, Final

import msgspec

from broker.wire.base import Answer, ClientCommand, ClientOperation, Command, Keys


class OnResult(ClientOperation, frozen=True):
    """Base class for operations on a single result or chord."""


class ToResults(Command, frozen=True):
    """Base class for result store commands."""


# --- values -------------------------------------------------------------------------------


class PutResult(OnResult, frozen=True, tag=30):
    """Store a value under a key. Reply: True, or False if the existing value was kept.

    The last four fields keep an earlier state of a task from replacing a later one.

    Attributes:
        after: The seq of an earlier write to the key. While the client may still retry that write,
            and it has not been applied, this one gets no response and must be retried too.
        message: The ID of the message whose run writes. Each key and message has its own fence.
        token: The fencing token of that run's delivery. Below the fence, nothing is stored.
        fence: Raises the fence to this value for a day.
    """

    carries: ClassVar[bool] = True
    key: str
    value: bytes
    ttl_ms: int = 0
    final: bool = False
    unless_final: bool = True  #: False: overwrite even a final value
    after: int = 0
    message: int = 0
    token: int = 0
    fence: int = 0


class ResultPut(ToResults, ClientCommand, frozen=True, tag=110):
    """Store a value under a key. Returns True, or False if the existing value was kept."""

    carries: ClassVar[bool] = True
    key: bytes
    ttl_ms: int
    final: bool
    unless_final: bool  #: whether to keep an existing final value
    value: bytes  #: opaque to the broker
    is_of_task: bool = False  #: a task result, which a full store may evict
    after: int = 0  #: see `PutResult` for this field and the following ones
    fence_key: bytes = b""  #: the counter that holds the fence
    token: int = 0
    fence: int = 0
    is_reserved: bool = False  #: part of a cancellation, which may exceed the store's limit


class DeleteResult(OnResult, frozen=True, tag=31):
    """Delete the value of a key. Reply: whether the value existed."""

    key: str
    is_erasure: bool = False  #: part of an erasure, which has its own audit record


class ResultDelete(ToResults, ClientCommand, frozen=True, tag=111):
    """Delete the value of a key. Returns whether the value existed."""

    key: bytes


class IncrementResult(OnResult, frozen=True, tag=32):
    """Increment a counter. Reply: the new count.

    Reading the key returns the count as a decimal string.
    """

    key: str
    by: int = 1
    ttl_ms: int = 0  #: 0: unchanged


class ResultIncrement(ToResults, ClientCommand, frozen=True, tag=112):
    """Increment a counter, which starts at 0. Returns the new count.

    A `ttl_ms` of 0 leaves the expiry unchanged.
    """

    key: bytes
    by: int
    ttl_ms: int


class ExpireResult(OnResult, frozen=True, tag=33):
    """Change the time to live of a value. Reply: whether the value exists."""

    key: str
    ttl_ms: int


class ResultExpire(ToResults, ClientCommand, frozen=True, tag=113):
    """Change the time to live of a value. Returns whether the value exists."""

    key: bytes
    ttl_ms: int


class GetResults(ClientOperation, frozen=True, tag=34):
    """Read the values of keys. Reply: the value, None or 0 for each key.

    0 means that the value did not fit in the response and must be requested again.
    """

    keys: Keys


class WatchResults(ClientOperation, frozen=True, tag=35):
    """Watch keys for new values. Reply: (shard, term, id, value) for each key.

    The values are as in `GetResults`. Afterward, the client receives a `Stored` for each value that
    is stored under these keys. The watch ends when the leader of `term` is replaced or a connection
    is lost, so resend this operation after a `Resync` for the shard.
    """

    keys: Keys


class Stored(Answer, frozen=True, tag=11):
    """A value was stored under a key that this session watches."""

    shard: int
    key: str
    id: int  #: increases with each new value of the key
    value: bytes


class UnwatchResults(ClientOperation, frozen=True, tag=36):
    """Cancel the watches that `WatchResults` operations with lower seqs created. Confirmed."""

    keys: Keys


class CountOldResults(OnResult, frozen=True, tag=215):
    """Count one shard's old task results in all virtual hosts. Reply: an `OldResults`."""

    shard: int
    until_ms: int  #: Unix time before which a result was stored


class OldResults(msgspec.Struct, frozen=True, array_like=True):
    """The results that a `PurgeResults` would delete."""

    count: int
    before: int  #: for `PurgeResults`
    shards: int  #: the shards numbered from 1 to this one store results


class PurgeResults(OnResult, frozen=True, tag=216):
    """Delete a batch of one shard's old task results in all virtual hosts. Reply: their number."""

    shard: int
    before: int  #: from `OldResults`


class ResultsPurge(ToResults, ClientCommand, frozen=True, tag=217):
    """Delete a batch of the task results stored before a command id. Returns their number."""

    before: int


# --- chords -------------------------------------------------------------------------------


class StartChord(OnResult, frozen=True, tag=37):
    """Start a chord. Reply: its progress as (count, size | None, claimed, ended)."""

    group: str
    size: int = 0  #: 0: not known yet
    ttl_ms: int = 0  #: applies to the whole chord; 0: unchanged


class ChordStart(ToResults, ClientCommand, frozen=True, tag=114):
    """Set the number of parts in a chord, restarting it if it has ended. Returns its progress."""

    group: bytes
    size: int  #: 0: not known yet
    ttl_ms: int  #: applies to the whole chord, starting now; 0: unchanged


class AddChordPart(OnResult, frozen=True, tag=38):
    """Add a part to a chord. Reply: as for `StartChord`.

    `claimed` means that this session alone is responsible for completing the chord.
    """

    carries: ClassVar[bool] = True
    group: str
    part: str
    value: bytes
    index: int = -1  #: position among the values; -1: after all values that have an index
    size: int = 0
    ttl_ms: int = 0


class ChordPart(ToResults, ClientCommand, frozen=True, tag=115):
    """Add a part to a chord, unless a part with this name exists. Returns the chord's progress."""

    carries: ClassVar[bool] = True
    group: bytes
    part: bytes
    index: int  #: -1: none
    size: int
    ttl_ms: int
    value: bytes


class GrowChord(OnResult, frozen=True, tag=41):
    """Increase a chord's size by one, at most once per part name. Reply: as for `StartChord`."""

    group: str
    part: str
    ttl_ms: int = 0


class ChordGrow(ToResults, ClientCommand, frozen=True, tag=117):
    """Increase a chord's size by one, at most once per part name. Returns the chord's progress."""

    group: bytes
    part: bytes
    ttl_ms: int


class GetChordValues(OnResult, frozen=True, tag=39):
    """Read a page of a chord's values, in order. Reply: (values, next `start` or None)."""

    group: str
    start: int = 0
    progress: bool = False
    """Return ([], None, progress) instead of values. The progress is as in `StartChord`, or None if
    the chord does not exist.
    """


class ListChords(OnResult, frozen=True, tag=135):
    """List a page of one shard's open chords, oldest first. Reply: a `FoundChords`."""

    shard: int = 1
    start: int = 0  #: `next` from the previous response


class FoundChords(msgspec.Struct, frozen=True, array_like=True):
    """The virtual host's open chords that have a part. A page can be empty although more follow."""

    keys: list[str]
    next: int | None  #: a position, so a chord is skipped if an older one ends between two pages
    shards: int  #: the shards numbered from 1 to this one store chords


class EndChord(OnResult, frozen=True, tag=40):
    """End a chord and drop its values. Reply: None. A tombstone remains for the chord's TTL."""

    group: str


class ChordEnd(ToResults, ClientCommand, frozen=True, tag=116):
    """End a chord and drop its values. A tombstone remains for the chord's TTL."""

    group: bytes


class ResultsEvict(ToResults, frozen=True, tag=140):
    """Evict up to `count` of the oldest results, because a node is short of space."""

    COUNT_MAX: ClassVar[int] = 2000
    count: int


class ResultsSeal(ToResults, frozen=True, tag=141):
    """Move results from memory into an archive block, whose data is stored in this command.

    Each result has a slot in the block. If a result has changed since the leader read it, its slot
    stays vacant. See `broker.services.results.archive`.
    """

    keys: bytes  #: the concatenated digests of all slots
    records: bytes
    value: bytes  #: the values, in compressed pages
    stale: tuple[int, ...]  #: slots that stay vacant even if their result is unchanged
    skipped: bytes  #: digests of results that stay in memory permanently
    fingerprints: bytes  #: key fingerprints for the index


class ResultRecall(ToResults, frozen=True, tag=142):
    """Move an archived result back into memory, unless its slot in the archive block is vacant."""

    block: int
    slot: int
    key: bytes
    record: bytes
    value: bytes


ResultUpkeep = ResultsEvict | ResultsPurge | ResultsSeal | ResultRecall
_ShardOperation = ListChords | CountOldResults | PurgeResults
_ValueOperation = PutResult | DeleteResult | IncrementResult | ExpireResult | GetResults
_ChordOperation = StartChord | AddChordPart | GrowChord | GetChordValues | EndChord
ResultOperation = (
    _ValueOperation | WatchResults | UnwatchResults | _ChordOperation | _ShardOperation
)
_ValueCommand = ResultPut | ResultDelete | ResultIncrement | ResultExpire
_ChordCommand = ChordStart | ChordPart | ChordEnd | ChordGrow
ResultCommand = _ValueCommand | _ChordCommand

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
"""Maps each result operation to its command, which uses digests instead of names."""
