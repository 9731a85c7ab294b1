"""Tracks busy cache keys: the write in progress and the reads and writes queued behind it."""

from collections import deque
from collections.abc import Iterator
from dataclasses import dataclass, field
from typing import Final

from broker.core.sessions.queries import DeferredAnswer
from broker.services.cache.routes import ReadQuestion
from broker.wire.cache import KeyState
from broker.wire.commands import CacheChange, CacheExpire, CacheWrite

CHANGE_BYTES: Final = 256

Name = tuple[int, int]
"""The identity of a write: (session ID, sequence number within the session)."""


@dataclass(slots=True, frozen=True)
class PendingWrite:
    """A write that is queued or is being replicated."""

    session: int  #: 0 for the leader's own writes
    seq: int
    data: bytes
    topology: int  #: the applied index of shard 0 when the write was routed
    command: CacheWrite | CacheExpire

    @property
    def name(self) -> Name:
        """The write's identity, which stays the same when the client retries it."""
        return self.session, self.seq


@dataclass(slots=True, frozen=True)
class PendingRead:
    """A read that is queued because a write, flush or recall is in progress on one of its keys."""

    later: DeferredAnswer
    question: ReadQuestion
    keep: bool


type Waiting = PendingWrite | PendingRead


class WaitQueue:
    """A FIFO queue of the reads and writes for one key.

    A write that the client retries is queued only once.
    """

    __slots__ = ("_items", "_names")

    def __init__(self) -> None:
        self._items: deque[Waiting] = deque()
        self._names: set[Name] = set()

    def __len__(self) -> int:
        return len(self._items)

    def __iter__(self) -> Iterator[Waiting]:
        return iter(self._items)

    def add(self, item: Waiting) -> None:
        if isinstance(item, PendingWrite):
            if item.name in self._names:
                return
            self._names.add(item.name)
        self._items.append(item)

    def next(self) -> Waiting:
        """Remove and return the oldest read or write."""
        item = self._items.popleft()
        if isinstance(item, PendingWrite):
            self._names.discard(item.name)
        return item

    def take_changes(self, room: int) -> list[PendingWrite]:
        """Remove and return the oldest `CacheChange` writes, up to `room` bytes in total.

        These writes change a key's value but not its owner, so they can be proposed as one batch.
        Each write counts as at least `CHANGE_BYTES`.
        """
        taken: list[PendingWrite] = []
        items, self._items, self._names = self._items, deque(), set()
        for item in items:
            if (
                isinstance(item, PendingWrite)
                and isinstance(item.command, CacheChange)
                and room > 0
            ):
                room -= max(len(item.data), CHANGE_BYTES)
                if room >= 0:
                    taken.append(item)
                    continue
            self.add(item)
        return taken

    @property
    def has_changes(self) -> bool:
        """Whether the queue contains a `CacheChange`, the kind of write that can be batched."""
        return any(
            isinstance(item, PendingWrite) and isinstance(item.command, CacheChange)
            for item in self._items
        )


@dataclass(slots=True, eq=False)
class BusyKey:
    """A cache key with an operation in progress, or a flush of all keys with the prefix `key`.

    Further reads and writes of the key wait until the operation has finished.
    """

    key: bytes
    state: KeyState = KeyState.QUIET
    write: PendingWrite | None = None  #: the pending write; None if a read is recalling the key
    beside: dict[Name, int] = field(default_factory=dict)
    """The writes being replicated, including `write`, each mapped to a log index.

    The index is 0 while the write's session is open. After the session has ended, it is the last
    entry that could contain the write; beyond that, the write will never be applied.
    """
    awaits: dict[int, int] = field(default_factory=dict)
    """Sessions that have not yet acknowledged the invalidation of this key.

    Each is mapped to the `AwakeClock` time until which it may read its stale copy. A time of 0 is a
    placeholder that the next tick replaces.
    """
    owner: int = 0  #: the owning session that has been asked to give up the key
    waiting: WaitQueue = field(default_factory=WaitQueue)
    since_ms: int = 0  #: wall-clock time at which `state` last changed

    def has_write(self, name: Name) -> bool:
        """Return whether the given write is being replicated or is the next to be proposed."""
        return name in self.beside or (self.write is not None and self.write.name == name)
