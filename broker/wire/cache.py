"""Protocol for the distributed cache, including its coherence state machines.

The *directory* of a key is the leader of the key's shard, which tracks the sessions that have
cached the key. A *copy* is a session's cached value of the key. `STEPS` is the transition table for
copies and `KEY_STEPS` is the table for directories. Each side looks up its next state and action
there, and a (state, event) pair that is missing cannot occur. A test explores every event order
that the tables allow, and those in the manual are generated from them.

- To read a key, a session sends `ReadCache`. It may keep the response as a copy.
- To write a key, it sends `PutCached` or a similar operation. The directory sends `Invalidated` to
  the other sessions with copies, and proposes the write once they have all acknowledged or their
  leases have expired.
- To change a key locally, it requests ownership with `OwnCached`. When another session needs the
  key, the directory recalls it, and the owner writes it back with `ReturnCached`.

In MESI terms, INVALID, SHARED, EXCLUSIVE and MODIFIED are I, S, E and M. ReadCache is GetS,
OwnCached is GetX, ReturnCached is PutM, and Invalidated is Inv and Recall.

Each operation is defined next to its command. In operations, `cache` and `key` are names in the
session's virtual host. In commands, a key is the bytes of "virtual host, NUL, cache, NUL, key"; see
`placement.cache_key`.

A value is either opaque bytes or a 64-bit integer that can be incremented. Its version is the id of
the command that wrote it, or 0 if there is no value. Operations that change a key return a
`Written`.

A change is proposed only after all sessions have dropped their copies; see
`broker.services.cache.service`. The writer then keeps a copy unless the key is `crowded`, which
means that several sessions are writing it. For the full design, see docs/internals/leases.md.

Numeric values and field order are part of the protocol and the storage format.
"""

from collections.abc import Mapping
from enum import IntEnum
from typing import ClassVar, Final, NamedTuple

import msgspec

from broker.wire.base import Answer, ClientCommand, ClientOperation, Command, Keys


class Copy(IntEnum):
    """The state of a session's cached copy of a key.

    A SHARED, EXCLUSIVE or MODIFIED copy is read without contacting the directory.
    """

    INVALID = 0  #: the session has no copy
    READING = 1  #: the session has requested the value
    SHARED = 2
    WRITING = 3  #: a write is pending, so the old copy must not be read
    OWNING = 4  #: the session has requested ownership, to change the key locally
    EXCLUSIVE = 5  #: no other session has a copy, and the directory has the same value
    MODIFIED = 6  #: no other session has a copy, and the directory has an older value
    RETURNING = 7  #: the session is returning its value and ownership to the directory


class CopyEvent(IntEnum):
    """An event that affects a cached copy."""

    READ = 0  #: the application reads the key
    WRITE = 1  #: the application writes a value, which is durable once confirmed
    CLAIM = 2  #: the application wants to change the key locally
    CHANGE = 3  #: the application changes the key locally
    KEPT = 4  #: the last pending response arrived, and its value may be cached
    PASSED = 5  #: the last pending response arrived, but is outdated or a rejection
    OWNED = 6  #: the session was granted ownership
    INVALIDATE = 7  #: another session is about to change the key
    RECALL = 8  #: the directory recalls ownership
    EVICT = 9  #: the copy is evicted to free space
    SAVED = 10  #: the directory has the latest value, and the session keeps ownership
    RETURNED = 11  #: the directory has the value and ownership back
    TERM = 12  #: another node became the directory and has no record of the copies
    FENCED = 13  #: the lease expired, and the directory revoked ownership


class CopyAction(IntEnum):
    """The action that a session takes in response to an event."""

    NOTHING = 0
    HIT = 1  #: read the copy if the lease is valid
    ASK = 2  #: send `ReadCache`
    SEND = 3  #: send the write
    OWN = 4  #: send `OwnCached`
    KEEP = 5  #: cache the received value
    DROP = 6
    GIVE_BACK = 7  #: send `ReturnCached`
    LOSE = 8  #: discard and count the changes that never reached the directory
    WAIT = 9  #: wait for the pending response, then retry


class CopyTransition(NamedTuple):
    """A transition of a cached copy: its next state and the action that the session takes."""

    to: Copy
    act: CopyAction = CopyAction.NOTHING


def _steps() -> dict[tuple[Copy, CopyEvent], CopyTransition]:
    c, e, a = Copy, CopyEvent, CopyAction
    steps: dict[tuple[Copy, CopyEvent], CopyTransition] = {}

    def put(
        states: tuple[Copy, ...],
        event: CopyEvent,
        to: Copy | None,
        act: CopyAction = CopyAction.NOTHING,
    ) -> None:
        """Add a transition from each of `states`. If `to` is None, the state is unchanged."""
        for state in states:
            steps[state, event] = CopyTransition(state if to is None else to, act)

    under_way = (c.READING, c.WRITING, c.OWNING, c.RETURNING)
    readable = (c.SHARED, c.EXCLUSIVE, c.MODIFIED)
    own = (c.EXCLUSIVE, c.MODIFIED)

    put((c.INVALID, c.READING), e.READ, c.READING, a.ASK)
    put(readable, e.READ, None, a.HIT)
    put((c.WRITING, c.OWNING), e.READ, None, a.ASK)  # the directory decides the order
    put((c.RETURNING,), e.READ, None, a.WAIT)  # the directory's value may still be stale

    put((c.INVALID, c.READING, c.SHARED, c.WRITING), e.WRITE, c.WRITING, a.SEND)
    put((c.OWNING, c.RETURNING, *own), e.WRITE, None, a.WAIT)
    put((c.INVALID, c.READING, c.SHARED), e.CLAIM, c.OWNING, a.OWN)
    put((c.WRITING, c.OWNING, c.RETURNING), e.CLAIM, None, a.WAIT)
    put(own, e.CHANGE, c.MODIFIED)

    put((c.READING, c.WRITING), e.KEPT, c.SHARED, a.KEEP)
    put((c.READING, c.WRITING, c.OWNING), e.PASSED, c.INVALID)
    put((c.OWNING,), e.OWNED, c.EXCLUSIVE, a.KEEP)

    put((c.INVALID, *under_way), e.INVALIDATE, None)
    put((c.SHARED,), e.INVALIDATE, c.INVALID, a.DROP)
    put(own, e.INVALIDATE, c.RETURNING, a.GIVE_BACK)  # the pending delete may never be applied
    # The directory treats the session as the owner until the session responds.
    put((c.INVALID, c.SHARED, c.READING, c.WRITING), e.RECALL, None, a.GIVE_BACK)
    put((c.OWNING,), e.RECALL, c.RETURNING, a.GIVE_BACK)
    put(own, e.RECALL, c.RETURNING, a.GIVE_BACK)
    put((c.RETURNING,), e.RECALL, None)
    put((c.SHARED,), e.EVICT, c.INVALID, a.DROP)
    put(own, e.EVICT, c.RETURNING, a.GIVE_BACK)
    put((c.MODIFIED,), e.SAVED, c.EXCLUSIVE)
    put((c.RETURNING,), e.RETURNED, c.INVALID)

    put((c.INVALID, *under_way, *own), e.TERM, None)
    put((c.SHARED,), e.TERM, c.INVALID, a.DROP)
    put((c.INVALID, c.READING, c.SHARED, c.WRITING, c.OWNING), e.FENCED, None)
    put((c.EXCLUSIVE,), e.FENCED, c.INVALID, a.DROP)
    put((c.MODIFIED, c.RETURNING), e.FENCED, c.INVALID, a.LOSE)
    return steps


STEPS = _steps()

READABLE: Final = tuple(copy for copy in Copy if STEPS[copy, CopyEvent.READ].act is CopyAction.HIT)
"""States in which a copy can be read locally."""


class KeyState(IntEnum):
    """The state of a cache key on its shard leader, which coordinates the cached copies."""

    QUIET = 0  #: idle: reads are served immediately
    CLEARING = 1  #: a write is waiting for all copies to be invalidated
    RECALLING = 2  #: a session is waiting for the owner to return the key
    WRITING = 3  #: the write is being replicated


class KeyEvent(IntEnum):
    """An event that affects a cache key on its shard leader."""

    READ = 0  #: a read while no other session owns the key
    READ_OWNED = 1  #: a read while another session owns the key
    WRITE = 2  #: a write while no other session has a copy
    WRITE_SHARED = 3
    WRITE_OWNED = 4
    CLEARED = 5  #: the last copy was dropped, or its session's lease expired
    RETURNED = 6  #: the owner returned the key or lost ownership
    APPLIED = 7  #: the write was applied, or never will be


class KeyAction(IntEnum):
    """The action that a cache key's shard leader takes in response to an event."""

    WAIT = 0  #: queue the request, in arrival order, until the key is idle
    ANSWER = 1
    INVALIDATE = 2  #: notify all sessions that have copies
    RECALL = 3  #: notify the owner
    PROPOSE = 4  #: propose the write
    NEXT = 5  #: process the queued requests as if they had just arrived


class KeyStep(NamedTuple):
    """A transition of a cache key on its shard leader: the next state and the action to take."""

    to: KeyState
    action: KeyAction


KEY_STEPS: dict[tuple[KeyState, KeyEvent], KeyStep] = {
    (KeyState.QUIET, KeyEvent.READ): KeyStep(KeyState.QUIET, KeyAction.ANSWER),
    (KeyState.QUIET, KeyEvent.READ_OWNED): KeyStep(KeyState.RECALLING, KeyAction.RECALL),
    (KeyState.QUIET, KeyEvent.WRITE): KeyStep(KeyState.WRITING, KeyAction.PROPOSE),
    (KeyState.QUIET, KeyEvent.WRITE_SHARED): KeyStep(KeyState.CLEARING, KeyAction.INVALIDATE),
    (KeyState.QUIET, KeyEvent.WRITE_OWNED): KeyStep(KeyState.RECALLING, KeyAction.RECALL),
    (KeyState.CLEARING, KeyEvent.CLEARED): KeyStep(KeyState.WRITING, KeyAction.PROPOSE),
    (KeyState.RECALLING, KeyEvent.RETURNED): KeyStep(KeyState.QUIET, KeyAction.NEXT),
    (KeyState.WRITING, KeyEvent.APPLIED): KeyStep(KeyState.QUIET, KeyAction.NEXT),
    **{
        (state, want): KeyStep(state, KeyAction.WAIT)
        for state in (KeyState.CLEARING, KeyState.RECALLING, KeyState.WRITING)
        for want in (
            KeyEvent.READ,
            KeyEvent.READ_OWNED,
            KeyEvent.WRITE,
            KeyEvent.WRITE_SHARED,
            KeyEvent.WRITE_OWNED,
        )
    },
}


class OwnedChange(IntEnum):
    """The kind of change that a session has made to a key that it owns."""

    NONE = 0
    VALUE = 1
    DELETED = 2


class CacheLease(IntEnum):
    """The state of the lease that lets a session cache a shard's keys."""

    LIVE = 0  #: valid for its TTL, measured from when the request was sent
    TERM = 1  #: the shard has a new leader: drop all copies and retry with the new term
    FENCED = 2  #: expired, and ownership was revoked: drop the owned keys and rejoin
    UNKNOWN = 3  #: the session must join first


class Renewed(NamedTuple):
    """The response to `RenewCache`.

    The client must drop the listed cached copies before it treats the lease as valid.
    """

    lease: int  #: a `CacheLease`
    term: int
    number: int  #: this and the following fields are as in `Invalidated`
    as_of: int
    everything: bool = False
    keys: tuple[tuple[str, str], ...] = ()
    prefixes: tuple[tuple[str, str], ...] = ()
    recalled: tuple[tuple[str, str], ...] = ()


class Read(NamedTuple):
    """The result of reading a cache key from its shard leader."""

    shard: int
    term: int  #: term of the responding leader
    as_of: int  #: last entry that the leader had applied
    keep: bool  #: whether the value may be cached; the session is notified before any change
    version: int  #: 0: there is no value
    value: bytes | int | None
    ttl_ms: int  #: remaining time to live; -1: no expiry


class Written(NamedTuple):
    """The result of a write."""

    done: bool
    version: int  #: current version; 0: there is no value
    as_of: int  #: log entry as of which this result holds
    number: int | None = None  #: current value, if it is a number
    crowded: bool = False  #: other sessions also write the key, so it must not be cached


class OnCache(ClientOperation, frozen=True):
    """Base class for cache operations."""


class OnKey(OnCache, frozen=True):
    """Base class for operations on a single cache key."""

    cache: str
    key: str


class ToCache(Command, frozen=True):
    """Base class for cache commands."""


class ToKey(ToCache, ClientCommand, frozen=True):
    """Base class for commands that apply to a single cache key."""

    key: bytes  #: see `placement.cache_key`


# --- cache leases -------------------------------------------------------------------------


class JoinCache(OnCache, frozen=True, tag=70):
    """Join a shard in order to cache its keys. Reply: (epoch, ttl_ms)."""

    shard: int
    ttl_ms: int  #: requested lease TTL; ignored if the session has already joined


class CacheJoin(ToCache, ClientCommand, frozen=True, tag=90):
    """Allow a session to cache keys under a lease of `ttl_ms`. Returns (epoch, ttl_ms).

    If the session has already joined, nothing changes and its existing values are returned.
    """

    ttl_ms: int


class RenewCache(OnCache, frozen=True, tag=71):
    """Renew a cache lease. Reply: a `Renewed`, or None if the client must retry.

    By sending `term`, the session asserts that it has dropped all copies from earlier terms.
    """

    shard: int
    term: int
    epoch: int
    seen: int  #: `number` of the last `Invalidated` that the session processed


class LeaveCache(OnCache, frozen=True, tag=72):
    """Stop caching a shard's keys until the session next renews its lease. Reply: None."""

    shard: int


class CacheFence(ToCache, frozen=True, tag=99):
    """Revoke ownership from a session whose lease expired, and increment its epoch.

    The shard leader proposes this command, and there is no response. It is ignored if the epoch has
    changed. If the session is closed, its record is deleted.
    """

    session: int
    epoch: int


class Invalidated(Answer, frozen=True, tag=13):
    """Lists cached copies that the client must drop. The client responds with `SeeInvalidated`.

    Each `Invalidated` includes all keys since the last acknowledged number, so the next message
    makes up for a lost message.
    """

    shard: int
    term: int
    number: int  #: incremented for each key, per session and term
    as_of: int  #: pending reads as of this entry or earlier are also invalid
    everything: bool  #: drop all copies from this shard, because there are too many to list
    keys: list[tuple[str, str]]  #: (cache, key)
    prefixes: list[tuple[str, str]]  #: (cache, key prefix); also revokes ownership
    recalled: list[tuple[str, str]]  #: owned (cache, key) pairs to return with `ReturnCached`


class SeeInvalidated(OnCache, frozen=True, tag=73):
    """Acknowledge all invalidations up to `number`. Reply: None."""

    shard: int
    term: int
    number: int


# --- keys ---------------------------------------------------------------------------------


class ReadCache(OnCache, frozen=True, tag=74):
    """Read cache keys.

    Reply: a `Read` for each key, or 0 if it did not fit and must be requested again.

    Without `newest`, a result is current only if the session's lease was valid, in the same term,
    when the response arrived. With `newest`, the result is current regardless of the lease, but
    must not be cached.
    """

    cache: str
    keys: Keys
    newest: bool = False
    types: bool = False  #: include the trailers that describe Python types; see `cached_types`


ENTRIES_CACHE: Final = "raftmq.schedules"
RUNS_CACHE: Final = "raftmq.schedule-runs"
APPLICATIONS_KEY: Final = "applications"
"""The key of `ENTRIES_CACHE` through which schedulers find all other keys."""


def deletion_error(cache: str, key: str | None = None) -> str:
    """Return why a key, or a whole cache if `key` is None, must not be deleted, or ""."""
    is_flush = key is None and cache in (ENTRIES_CACHE, RUNS_CACHE)
    if is_flush or (cache, key) == (ENTRIES_CACHE, APPLICATIONS_KEY):
        return f"cache '{cache}' stores periodic tasks: remove them with `raftmq schedule delete`"
    return ""


class ScheduleEdit(NamedTuple):
    """Describes a write that changes a stored schedule entry, for the audit log."""

    verb: str  #: set, pause, resume, run or delete
    app: str
    name: str


class PutCached(OnKey, frozen=True, tag=75):
    """Store a value. Reply: a `Written`."""

    carries: ClassVar[bool] = True
    value: bytes | int
    ttl_ms: int = 0  #: 0: no expiry
    expected: int = -1  #: required current version; 0: no value; -1: any
    purpose: ScheduleEdit | None = None  #: read only by the audit log, and not replicated


class CachePut(ToKey, frozen=True, tag=91):
    """Store a value if the current version matches `expected`."""

    carries: ClassVar[bool] = True
    value: bytes | int
    ttl_ms: int  #: measured in log time; 0: no expiry
    expected: int  #: -1: any version
    crowded: bool = False


class DeleteCached(OnKey, frozen=True, tag=76):
    """Remove a value. Reply: a `Written`."""

    expected: int = -1


class CacheDelete(ToKey, frozen=True, tag=92):
    """Remove a value if it exists and its version matches `expected`."""

    expected: int
    crowded: bool = False


class AddCached(OnKey, frozen=True, tag=77):
    """Increment a number. Reply: a `Written`.

    A missing number starts at `initial`. If `initial` is None too, nothing is written.
    """

    by: int = 1
    ttl_ms: int = 0  #: 0: unchanged
    initial: int | None = None


class CacheAdd(ToKey, frozen=True, tag=93):
    """Increment a number. Nothing is written if the number is missing and `initial` is None."""

    by: int
    ttl_ms: int  #: 0: unchanged
    initial: int | None
    crowded: bool = False


class TouchCached(OnKey, frozen=True, tag=78):
    """Change the time to live of a value. Reply: a `Written`."""

    ttl_ms: int


class CacheTouch(ToKey, frozen=True, tag=94):
    """Change the time to live of a value, if the value exists."""

    ttl_ms: int
    crowded: bool = False


class CacheExpire(ToCache, frozen=True, tag=98):
    """Remove the listed keys that had expired by `until_ms`.

    The leader proposes this command, and there is no response.
    """

    keys: tuple[bytes, ...]
    until_ms: int


class FlushCache(OnCache, frozen=True, tag=79):
    """Remove all keys with a prefix, on all shards. Reply: the number of keys removed."""

    cache: str
    prefix: str = ""


class CacheFlush(ToCache, ClientCommand, frozen=True, tag=95):
    """Remove all keys with a prefix and revoke their ownership. Returns the number removed."""

    prefix: bytes


class OwnCached(OnKey, frozen=True, tag=80):
    """Request ownership of a key, to change it locally until it is recalled. Reply: a `Written`."""

    epoch: int


class CacheOwn(ToKey, frozen=True, tag=96):
    """Grant a session ownership of a key. The command is rejected if the epoch has changed."""

    epoch: int  #: the session's epoch; see `CacheJoin` and `CacheFence`


class ReturnCached(OnKey, frozen=True, tag=81):
    """Write the local changes to an owned key back to the shard leader. Reply: a `Written`."""

    epoch: int
    change: int  #: an `OwnedChange`
    value: bytes | int = 0
    ttl_ms: int = 0  #: 0: no expiry; -1: unchanged
    keep: bool = False


class CacheReturn(ToKey, frozen=True, tag=97):
    """Store a session's local changes to a key, if the session still owns the key."""

    epoch: int
    change: int  #: an `OwnedChange`
    value: bytes | int
    ttl_ms: int  #: 0: no expiry; -1: unchanged
    keep: bool  #: whether the session keeps ownership


# --- inspection ---------------------------------------------------------------------------


class ShowCached(OnKey, frozen=True, tag=82):
    """Inspect a cache key's state on its shard leader. Reply: a `CachedView`, or None."""


class CountCaches(OnCache, frozen=True, tag=83):
    """Count the keys in each cache. Reply: a list of `CacheView`, sorted by name."""

    cache: str | None = None  #: None: all caches
    prefix: str = ""  #: count only keys with this prefix; applies when `cache` is set


class ListCached(OnCache, frozen=True, tag=85):
    """List a cache's keys in order. Reply: a `KeyPage`.

    A key that a session owns is always listed, because only that session has its current value.
    """

    cache: str
    prefix: str = ""
    after: str = ""  #: `KeyPage.after` of the previous page


class KeyPage(NamedTuple):
    """One page of a cache's keys. It can be empty even if more pages follow."""

    keys: list[str]
    after: str  #: the last key that was examined; "": this is the last page


class TellCopies(ClientOperation, frozen=True, tag=84):
    """Report the session's cache statistics since its last report. Confirmed.

    `counts` is keyed by the names in `CLIENT_COUNTERS`. Other names are ignored.
    """

    counts: dict[str, int]


# The views below are plain data produced by the shard leaders:
#
# - `CountCaches` queries all shards and returns a `CacheView` for each cache.
# - `ShowCached` queries the key's shard and returns a `CachedView` or None.
# - `Inspect` queries all nodes and returns a `DirectoryView` for each node.


def drop_counter_name(event: CopyEvent) -> str:
    """Return the name of the counter for copies that were dropped because of `event`."""
    return f"gone.{event.name.lower()}"


def transition_counter_name(was: Copy, state: Copy) -> str:
    """Return the name of the counter for a transition between two copy states."""
    return f"steps.{was.name.lower()}>{state.name.lower()}"


CLIENT_COUNTERS: Final = (
    "hits",  # reads served from local memory
    "misses",  # keys requested from the directory
    "lost",  # local changes that never reached the directory
    *dict.fromkeys(
        drop_counter_name(event)
        for (was, event), step in STEPS.items()
        if was in READABLE and step.to not in READABLE
    ),
    *dict.fromkeys(
        transition_counter_name(was, step.to) for (was, _), step in STEPS.items() if was != step.to
    ),
)
"""Names of the cache counters that clients report, because nodes cannot observe these events."""


class CacheParty(msgspec.Struct, frozen=True, kw_only=True):
    """A session that uses a key."""

    session: int
    node: str = ""  #: node that serves the session; "" if the session is closed
    host: str = ""  #: as reported by the client
    pid: str = ""


class Copier(msgspec.Struct, frozen=True, kw_only=True):
    """A session that has, or may have, a copy of a key."""

    by: CacheParty
    lives_ms: int  #: upper bound on the remaining lease time; 0: expired


class CacheWaiter(msgspec.Struct, frozen=True, kw_only=True):
    """A session that is waiting for a key."""

    by: CacheParty  #: session 0: the broker, which is about to remove the expired key
    writes: bool


class CachedView(msgspec.Struct, frozen=True, kw_only=True):
    """The state of a cache key on its shard leader, as shown to operators."""

    cache: str
    key: str
    shard: int
    node: str  #: leader of the key's shard
    version: int  #: 0: there is no value
    size: int = 0  #: size of the value in bytes
    number: int | None = None  #: the value, if it is a number
    ttl_ms: int = -1  #: remaining time to live; -1: no expiry
    owner: Copier | None = None  #: session that may change the key locally
    shared: int = 0  #: number of sessions that may have a copy, which a pending write waits for
    sharers: list[Copier] = []  #: the first few of those sessions
    state: str = "quiet"  #: directory state; see `KeyState`
    state_ms: int = 0  #: time spent in that state
    waiting: int = 0  #: number of sessions waiting to read or write
    waiters: list[CacheWaiter] = []  #: the first few waiters, in order


class CacheView(msgspec.Struct, frozen=True, kw_only=True):
    """A cache and its number of keys across all shards."""

    cache: str
    keys: int
    cut: bool = False  #: the count was truncated; there are more keys


class DirectoryView(msgspec.Struct, frozen=True, kw_only=True):
    """Cache statistics for the shards that a node leads, since the node started."""

    node: str = ""
    reads: int = 0  #: reads served by this node; excludes hits in clients' local copies
    writes: int = 0
    expired: int = 0  #: keys that expired
    invalidations: int = 0  #: copies that sessions were instructed to drop
    heeded: int = 0  #: invalidations that sessions acknowledged
    recalls: int = 0  #: keys recalled from their owners
    lapses: int = 0  #: leases that expired while a write was waiting for them
    fencings: int = 0  #: sessions that lost ownership because their lease expired
    copies: int = 0  #: copies currently tracked
    sharers: list[int] = []  #: sessions that have those copies
    clients: dict[str, int] = {}
    """Counters reported by this node's clients, keyed by the names in `CLIENT_COUNTERS`."""


_CopyOperation = JoinCache | RenewCache | LeaveCache | SeeInvalidated | TellCopies
_KeyOperation = PutCached | DeleteCached | AddCached | TouchCached | FlushCache
_OwnerOperation = OwnCached | ReturnCached
_CacheRead = ReadCache | ShowCached | CountCaches | ListCached
CacheOperation = _CopyOperation | _KeyOperation | _OwnerOperation | _CacheRead
CacheChange = CachePut | CacheDelete | CacheAdd | CacheTouch
CacheWrite = CacheChange | CacheFlush | CacheOwn | CacheReturn
CacheCommand = CacheJoin | CacheWrite | CacheExpire | CacheFence

CACHE_CHANGES: Final[Mapping[type[ClientOperation], type[CacheWrite]]] = {
    PutCached: CachePut,
    DeleteCached: CacheDelete,
    AddCached: CacheAdd,
    TouchCached: CacheTouch,
    OwnCached: CacheOwn,
    ReturnCached: CacheReturn,
}
"""Maps each key operation to its command, whose `key` includes the virtual host and cache."""
