"""A session's local copies for one cache, and the coherence state of each key.

`CopyTable.step` applies the state transitions in `broker.wire.cache.STEPS`. Any thread may read
from `copies` without locking, provided that it makes the checks described in `LocalCopy`.

All other access requires `lock`. This is a native lock even under gevent and eventlet, which is
safe because its holder never switches greenlets. A caller holds the lock while it modifies a key
that the session owns, and the I/O thread holds it while it hands the key back to the leader. A key
therefore cannot be modified after it has been handed back.
"""

from collections import Counter
from collections.abc import Callable, Iterable, Iterator
from contextlib import AbstractContextManager, contextmanager
from dataclasses import dataclass, field
from secrets import randbelow
from sys import getsizeof
from typing import Any, Final, NamedTuple

from broker.client.cache.eviction import LfuPolicy, LruPolicy
from broker.client.cache.local_copy import DirectoryLease, LocalCopy
from broker.client.session.calls import Call
from broker.errors import RaftMQError
from broker.protocol import AddCached, DeleteCached, FlushCache, PutCached, TouchCached
from broker.wire.cache import READABLE, STEPS, Copy, CopyAction, CopyEvent, CopyTransition

NEVER: Final = 1 << 62
"""Expiry time (`ends_ms`) of a value that never expires."""
UNKNOWN_EXPIRY: Final = NEVER - 1
"""Placeholder expiry time for a key that this session acquired without reading its value."""

type Data = bytes | int | None
"""A value in its stored form, or None if the key does not exist."""
type CacheWrite = PutCached | DeleteCached | AddCached | TouchCached
BEFORE_ALL: Final = -1
COPY_OVERHEAD_BYTES: Final = 380
"""Memory overhead of a copy beyond its key and value: the object, its fields and dict entries."""
LOCAL_VERSIONS: Final = 1 << 52
"""Range of the negative version numbers used for writes that the leader has not seen yet.

The leader's versions are positive. Each session counts down from a random point in this range, so
that sessions do not collide. The range fits in JavaScript's safe integers.
"""

_EVENTS: Final = len(CopyEvent)
_TABLE: Final[list[CopyTransition | None]] = [
    STEPS.get((copy, event)) for copy in Copy for event in CopyEvent
]
"""The state transition table `STEPS` as a flat list, which is faster to look up than a dict."""
_OWN: Final = (Copy.EXCLUSIVE, Copy.MODIFIED)


class CacheSettings(NamedTuple):
    """The validated options of a cache. See `Client.cache`."""

    name: str
    capacity_bytes: int = 64 << 20
    policy: str = "lru"
    lease_ms: int = 2_000
    volatile: bool = False
    write_back_ms: int = 1_000
    serializer: str = "msgpack"


@dataclass(slots=True)
class CopyCounts:
    """Statistics for a cache's local copies. Readers increment `hits` without locking."""

    hits: int = 0
    misses: int = 0  #: keys read from the leader
    lost: int = 0  #: local writes that never reached the leader
    steps: Counter[tuple[Copy, Copy]] = field(default_factory=Counter)
    gone: Counter[CopyEvent] = field(default_factory=Counter)  #: dropped copies, by reason


class CopyTable:
    """A session's local copies for one cache, with the coherence state of each key."""

    def __init__(
        self,
        options: CacheSettings,
        lease_of: Callable[[str], DirectoryLease],
        now_ms: Callable[[], int],
        lock: AbstractContextManager[Any],
        wake: Callable[[], None],
    ) -> None:
        """Create an empty table.

        Args:
            options: The options of the cache.
            lease_of: Returns the lease that covers a key.
            now_ms: The lease clock.
            lock: A native reentrant lock; see the module docstring.
            wake: Wakes the I/O thread.
        """
        self.options, self.name = options, options.name
        self.lock = lock
        self.eviction = LruPolicy() if options.policy == "lru" else LfuPolicy()
        self.copies = self.eviction.copies
        self.counts = CopyCounts()
        self.bytes = 0
        self.owned: dict[str, LocalCopy] = {}
        #: owned keys with changes that have not been written back
        self.changed: dict[str, LocalCopy] = {}
        self.save_ms: int | None = None  #: time of the next write-back
        self.pending: dict[str, PendingKeyOperations] = {}
        self.watches: dict[str, ChangeWatch] = {}
        self._lease_of, self._now_ms, self._wake = lease_of, now_ms, wake
        self._version = -1 - randbelow(LOCAL_VERSIONS)

    # --- reading --------------------------------------------------------------------------

    def get_entry(self, key: str) -> CachedData | None:
        """Return a key's entry if it has a valid local copy, otherwise None."""
        with self.lock:
            kept = self.copies.get(key)
            now = self._now_ms()
            if kept is None or not kept.lease.is_live(now):
                return None
            if now >= kept.ends_ms:
                return CachedData(None, 0, NEVER) if kept.state in _OWN else None
            kept.lease.used = True
            return CachedData(kept.data, kept.version, kept.ends_ms)

    def lease_of(self, key: str) -> DirectoryLease:
        """Return the lease for the shard that `key` belongs to."""
        kept = self.copies.get(key)
        if kept is not None:
            return kept.lease
        work = self.pending.get(key)
        return self._lease_of(key) if work is None else work.lease

    def keys_under_lease(self, lease: DirectoryLease) -> list[str]:
        """Return the cached keys that `lease` covers.

        `list` takes an atomic snapshot, because other threads may modify the table.
        """
        return [kept.key for kept in list(self.copies.values()) if kept.lease is lease]

    def keys_with_prefix(self, prefix: str) -> list[str]:
        """Return the cached keys that start with `prefix`."""
        return [key for key in list(self.copies) if key.startswith(prefix)]

    # --- state transitions ----------------------------------------------------------------

    def pending_for(self, key: str) -> PendingKeyOperations:
        """Return a key's record of pending operations, creating it if necessary.

        Call `settle` whenever one of those operations completes.
        """
        work = self.pending.get(key)
        if work is None:
            work = self.pending[key] = PendingKeyOperations(key, self.lease_of(key))
        return work

    def settle(self, work: PendingKeyOperations) -> None:
        """Resume the requests that were blocked on a key, and remove its record if it is idle."""
        if work.waiting and not self._is_blocked(work):
            waiting, work.waiting = work.waiting, []
            for ask, run in waiting:
                if not ask.done:
                    run()
        if work.is_idle and self.pending.get(work.key) is work:
            del self.pending[work.key]

    def _is_blocked(self, work: PendingKeyOperations) -> bool:
        return bool(work.returns or work.writes or work.claim)

    def state(self, key: str) -> Copy:
        """Return the coherence state of a key."""
        kept = self.copies.get(key)
        if kept is not None:
            return kept.state
        work = self.pending.get(key)
        return Copy.INVALID if work is None else work.state

    def step(self, key: str, event: CopyEvent, coming: LocalCopy | None = None) -> CopyAction:
        """Apply an event to a key's state, and return the action that the caller must take.

        A copy that the event invalidates is removed before this returns. `coming` is the new copy
        to install, if any.
        """
        with self.lock:
            state = self.state(key)
            step = _TABLE[state * _EVENTS + event]
            assert step is not None, (state, event)
            to, act = step
            kept = self.copies.get(key)
            if to is state and coming is None:
                return act
            self.counts.steps[state, to] += 1
            if kept is not None and (to not in READABLE or coming is not None):
                self.counts.gone[event] += 1
                self._remove(kept)
                kept = None
            work = self.pending.get(key)
            if to in READABLE:
                if work is not None:
                    work.state = Copy.INVALID
                if act is CopyAction.KEEP:
                    assert kept is None and coming is not None
                    kept = coming
                    self._add(kept)
                assert kept is not None
                self._set_state(kept, to)
            elif work is not None:
                work.state = to
            else:
                assert to is Copy.INVALID, (key, to)
            return act

    def _set_state(self, kept: LocalCopy, state: Copy) -> None:
        kept.state = state
        if state in _OWN:
            self.owned[kept.key] = kept
        if state is Copy.MODIFIED:
            self.changed[kept.key] = kept
        else:
            self.changed.pop(kept.key, None)

    def _add(self, kept: LocalCopy) -> None:
        kept.size = _size(kept.key, kept.data)
        self.bytes += kept.size
        self.eviction.add(kept)
        self.mark_tracked(kept.key)

    def _remove(self, kept: LocalCopy) -> None:
        kept.ends_ms = 0  # invalidates the copy for concurrent readers; see `LocalCopy`
        self.bytes -= kept.size
        self.eviction.remove(kept)
        self.owned.pop(kept.key, None)
        self.changed.pop(kept.key, None)

    def next_eviction(self) -> LocalCopy | None:
        """Return the next copy to evict, or None if the table is within its capacity."""
        with self.lock:
            full = self.bytes > self.options.capacity_bytes and self.copies
            return self.eviction.next() if full else None

    def clear(self, lock: AbstractContextManager[Any] | None = None) -> None:
        """Drop all copies.

        A forked child passes a new `lock`, because the old one may be held by a thread that exists
        only in the parent.
        """
        if lock is not None:
            self.lock = lock
        self.copies.clear()
        for table in (self.owned, self.changed, self.pending):
            table.clear()
        for key in list(self.watches):
            self.break_watch(key)
        self.bytes = 0

    # --- watches ---------------------------------------------------------------------------

    @contextmanager
    def watch_key(self, key: str) -> Iterator[ChangeWatch]:
        """Yield a `ChangeWatch` that detects changes to a key during the `with` block.

        Detection starts when the key is read. A key has at most one watch, so starting a second
        watch marks the first as broken.
        """
        with self.lock:
            self.break_watch(key)
            watch = self.watches[key] = ChangeWatch(key, told=key in self.copies)
        try:
            yield watch
        finally:
            with self.lock:
                if self.watches.get(key) is watch:
                    self.watches.pop(key, None)

    def mark_tracked(self, key: str) -> None:
        """Record that the leader will now notify this session before the key is modified."""
        watch = self.watches.get(key)
        if watch is not None:
            watch.is_tracked = True

    def break_watch(self, key: str) -> None:
        """Mark a key's watch as broken, because the key has changed or may have changed."""
        watch = self.watches.pop(key, None)
        if watch is not None:
            watch.broken = True

    def break_watches(self, lease: DirectoryLease, prefix: str = "") -> None:
        """Mark as broken the watches on all keys that `lease` covers and `prefix` matches."""
        for key in list(self.watches):
            if key.startswith(prefix) and self.lease_of(key) is lease:
                self.break_watch(key)

    # --- local writes ---------------------------------------------------------------------

    def edit(self, key: str, edit: Edit) -> EditResult | None:
        """Modify a key locally. Return None unless the session owns it under a valid lease."""
        with self.lock:
            kept = self.owned.get(key)
            now = self._now_ms()
            if kept is None or not kept.lease.is_live(now):
                return None
            kept.lease.used = True
            edited = self._edit(kept, edit, now)
            if edited.changed:
                size = _size(key, kept.data)
                self.bytes += size - kept.size
                kept.size = size
                self._mark_dirty(kept, now)
            return edited

    def own(self, kept: LocalCopy, asks: Iterable[EditRequest]) -> bool:
        """Record that this session now owns a key, and apply the writes that were waiting for it.

        Both happen in one step, so the leader cannot recall the key in between. Return False if the
        stored value is unknown or the lease has expired.
        """
        with self.lock:
            now, changed = self._now_ms(), False
            if not kept.lease.is_live(now):
                return False
            for ask in asks:
                if kept.data is not UNREAD or ask.blind:
                    edited = self._edit(kept, ask.edit, now)
                    changed = changed or edited.changed
                    ask.resolve(edited.answer)
            if kept.data is UNREAD:
                return False
            self.step(kept.key, CopyEvent.OWNED, kept)
            if changed:
                self._mark_dirty(kept, now)
            return True

    def _edit(self, kept: LocalCopy, edit: Edit, now: int) -> EditResult:
        stands = now < kept.ends_ms and kept.data is not None
        data, version = (kept.data, kept.version) if stands else (None, 0)
        edited = edit(data, version, self._version - 1)
        self.break_watch(kept.key)
        if edited.changed:
            self._version -= 1
            kept.data, kept.version = edited.data, self._version
            if edited.ttl_ms is not None:
                kept.ends_ms = now + edited.ttl_ms if edited.ttl_ms else NEVER
            elif not stands:
                kept.ends_ms = NEVER
        return edited

    def _mark_dirty(self, kept: LocalCopy, now: int) -> None:
        if kept.state is Copy.MODIFIED:
            return
        if self.save_ms is None:
            self.save_ms = now + self.options.write_back_ms
            self._wake()
        self.step(kept.key, CopyEvent.CHANGE)


def _size(key: str, data: Data) -> int:
    return COPY_OVERHEAD_BYTES + getsizeof(key) + getsizeof(data)


# --- cache requests -----------------------------------------------------------------------


class CachedData(NamedTuple):
    """A cache entry: the stored data, its version and its expiry time."""

    data: Data
    version: int
    ends_ms: int


class EditResult(NamedTuple):
    """The outcome of a local write."""

    answer: Any  #: the value to return to the caller
    changed: bool = False
    data: Data = None
    ttl_ms: int | None = None  #: new TTL; 0 for no expiry, None to keep the current one


type Edit = Callable[[Data, int, int], EditResult]
"""Function that modifies a key locally, given its data, its version and the next version."""


class _Unread(bytes):
    """Placeholder for a value that exists on the leader but has not been read by this session."""


UNREAD: Final = _Unread()


class CacheRequest(Call):
    """Base class for the cache requests that an application submits to the I/O thread."""

    __slots__ = ("asks", "table")

    def __init__(self, table: CopyTable) -> None:
        super().__init__()
        self.table = table
        self.asks: dict[CacheRequest, None] | None = (
            None  #: the pending set that contains this request
        )

    def resolve(self, value: Any = None) -> None:
        self._leave()
        super().resolve(value)

    def fail(self, error: RaftMQError) -> None:
        self._leave()
        super().fail(error)

    def _leave(self) -> None:
        if self.asks is not None:
            self.asks.pop(self, None)


class ReadRequest(CacheRequest):
    """Request to read keys. Its result is a dict that maps each key to its `CachedData`.

    With `newest`, the keys are always read from the leader and are not cached, so no lease is
    needed.
    """

    __slots__ = ("found", "keys", "newest")

    def __init__(self, table: CopyTable, keys: Iterable[str], *, newest: bool = False) -> None:
        super().__init__(table)
        self.newest = newest
        self.keys = dict.fromkeys(keys)
        self.found: dict[str, CachedData] = {}

    def add(self, key: str, found: CachedData) -> None:
        """Record the result for one key, and resolve the request once all keys have one."""
        self.found[key] = found
        if len(self.found) == len(self.keys):
            self.resolve(self.found)


class WriteRequest(CacheRequest):
    """Request to write a key through its shard leader.

    Its result is a `Written` response, which arrives once the write is durable.
    """

    __slots__ = ("generation", "operation", "sent_ms")

    def __init__(self, table: CopyTable, operation: CacheWrite) -> None:
        super().__init__(table)
        self.operation = operation
        self.generation = 0  #: the lease's generation when the write was first sent
        self.sent_ms = 0


class FlushRequest(CacheRequest):
    """Request to delete all keys with a prefix. Its result is the number of keys deleted."""

    __slots__ = ("operation",)

    def __init__(self, table: CopyTable, prefix: str) -> None:
        super().__init__(table)
        self.operation = FlushCache(0, table.name, prefix)


class EditRequest(CacheRequest):
    """A request to call the function `edit` once this client has exclusive ownership of a key.

    The result is the function's return value. If `blind` is true, the function may receive `UNREAD`
    instead of the stored value.
    """

    __slots__ = ("blind", "edit", "key")

    def __init__(self, table: CopyTable, key: str, edit: Edit, *, blind: bool = True) -> None:
        super().__init__(table)
        self.key, self.edit, self.blind = key, edit, blind


class StoreComputedRequest(CacheRequest):
    """Request to store a computed value if the key is still missing and has not been modified.

    Its result is True if the value was stored.
    """

    __slots__ = ("data", "ttl_ms", "watch")

    def __init__(
        self, table: CopyTable, watch: ChangeWatch, data: bytes | int, ttl_ms: int
    ) -> None:
        super().__init__(table)
        self.watch, self.data, self.ttl_ms = watch, data, ttl_ms


class WriteOutcome(NamedTuple):
    """The state of a key according to its most recent acknowledged write."""

    as_of: int = BEFORE_ALL
    version: int = 0
    generation: int = 0
    kept: LocalCopy | None = None  #: None if the response does not determine the value


@dataclass(slots=True, eq=False)
class Claim:
    """A pending request for ownership of a key."""

    epoch: int
    before: CachedData | None  #: the previous copy, or None if the key has since been modified


@dataclass(slots=True, eq=False)
class PendingKeyOperations:
    """The pending operations for one key. The record is removed when there are none."""

    key: str
    lease: DirectoryLease
    state: Copy = Copy.INVALID  #: the key's state while it has no copy
    floor: int = BEFORE_ALL
    """Log index of the key's latest known invalidation.

    Data read or written at or before this index must not be cached, however late it arrives.
    """
    reading: bool = False
    since: int = 0  #: `DirectoryLease.written` when the read was sent
    asked: list[ReadRequest] = field(default_factory=list)  #: requests served by the pending read
    late: list[ReadRequest] = field(default_factory=list)
    """Requests that arrived while the read was pending. They share its result if still current."""
    writes: int = 0
    outcome: WriteOutcome = field(default_factory=WriteOutcome)
    returns: int = 0  #: number of pending `ReturnCached` operations
    returned: int = BEFORE_ALL
    """Log index at which the key was last handed back. Earlier recalls need no action."""
    claim: Claim | None = None
    waiting: list[tuple[CacheRequest, Callable[[], None]]] = field(default_factory=list)
    """Requests blocked by the pending operations, each with the function that resumes it."""

    @property
    def is_idle(self) -> bool:
        """Whether the key has no pending operations or waiting requests."""
        return not (self.reading or self.writes or self.returns or self.claim or self.waiting)


class ChangeWatch:
    """Detects whether a key was modified while its value was being computed.

    Any write or deletion, by any client, breaks the watch. This needs no extra messages, because
    the leader notifies every session that has read a key before the key is modified. It does so
    even if the key was missing, and even if the session has evicted its copy, since evictions are
    not reported.
    """

    __slots__ = ("broken", "is_tracked", "key")

    def __init__(self, key: str, *, told: bool) -> None:
        self.key = key
        self.is_tracked = (
            told  #: the leader reports changes; otherwise only local ones are detected
        )
        self.broken = False  #: the key was or may have been modified, or a write was attempted
