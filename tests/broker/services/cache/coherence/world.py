"""The model's global state: the log, the directory, the sessions and messages in transit.

Values are integers: the initial value is 0, and operation i writes i + 1. Requests are not modeled
as messages. Instead, the directory may handle any unanswered request at any time, repeatedly, which
covers loss, delay, duplication and reordering.
"""

from enum import IntEnum
from typing import Any, NamedTuple

from broker.wire.cache import CacheLease, Copy, KeyState

NO_SESSION = -1
NONE = -1
"""Marker for a value that is unknown or unchanged."""
NEVER = 1 << 30
"""A log index greater than any real one."""


class Violation(Exception):
    """An invariant was violated."""


class Status(IntEnum):
    """The progress of an operation."""

    NEW = 0
    OPEN = 1
    LATE = 2  #: a read that waits for the reply to another read
    WAITS = 3  #: a read that must be retried
    LEFT = 4  #: abandoned, but the directory may still apply it
    DONE = 5


class LeaseStatus(IntEnum):
    """The state of a session's lease as seen by the leader."""

    UNKNOWN = 0  #: an earlier leader may have renewed it
    LIVE = 1
    OVER = 2


class KeyNotice(NamedTuple):
    """An invalidation or recall of one key."""

    number: int
    key: int
    recalled: bool


class Notification(NamedTuple):
    """An `Invalidated` message, or a `Renewed` message with the lease status."""

    term: int
    number: int
    as_of: int
    news: tuple[KeyNotice, ...]
    lease: CacheLease = CacheLease.LIVE
    epoch: int = 0


class Return(NamedTuple):
    """A session's write-back or return of an owned key."""

    epoch: int
    value: int  #: NONE if unchanged
    keep: bool
    as_of: int = 0  #: log index at which it was applied, or 0


class CachedCopy(NamedTuple):
    """A session's copy of a key."""

    state: Copy = Copy.INVALID
    value: int = NONE
    void: int = 0  #: replies up to this log index are not cached
    returns: tuple[Return, ...] = ()  #: unanswered returns
    since: int = 0  #: log index of the session's latest confirmed write of the key


class Session(NamedTuple):
    """A session's state and the messages in transit to it."""

    held: tuple[CachedCopy, ...]
    term: int = 1
    epoch: int = 1
    live: bool = True  #: whether the lease is valid on the session's clock
    seen: int = 0
    told: tuple[Notification, ...] = ()
    renewed: tuple[Notification, ...] = ()


class SessionRecord(NamedTuple):
    """The directory's record of a session. Only `epoch` and `lost_keys` are replicated."""

    ticket: LeaseStatus = LeaseStatus.LIVE
    epoch: int = 1
    number: int = 0
    news: tuple[KeyNotice, ...] = ()  #: unacknowledged invalidations and recalls
    fencing: bool = False
    lost_keys: bool = False  #: a flush ended an ownership, possibly unnoticed by the session
    unsure: bool = False  #: only an earlier leader knew whether the session noticed


class Key(NamedTuple):
    """A key in the directory. Only `value` and `owner` are replicated."""

    value: int = 0
    owner: int = NO_SESSION
    state: KeyState = KeyState.QUIET
    write: int = NO_SESSION  #: the operation that awaits invalidations or is in the log
    copies: int = 0  #: bit set of sessions that may have a copy
    awaits: int = 0  #: bit set of sessions that must drop their copy before the write
    waits: int = 0  #: bit set of waiting writes
    beside: int = 0  #: bit set of writes that are proposed but not applied
    truth: int = 0  #: the value that every read must return


class Call(NamedTuple):
    """The state of one operation."""

    status: Status = Status.NEW
    truths: int = 0  #: bit set of the values that were current since it started
    as_of: int = 0  #: log index of the reply or of the applying entry, or 0
    value: int = NONE
    term: int = 0
    """For a read, the term of the reply. For a write, the term and epoch when it was sent.

    For a claim, the epoch. For a hit, whether the fetched copy is still valid.
    """
    keep: bool = True  #: whether the value read or written may be cached


class Entry(NamedTuple):
    """A log entry that is proposed but not yet applied."""

    wish: int = NO_SESSION
    crowded: bool = False  #: batched with other writes of the key
    returned: tuple[int, int, Return] | None = None  #: session, key, return
    fenced: int = NO_SESSION  #: session


class DeposedLeader(NamedTuple):
    """The stale state of the previous leader."""

    applied: int
    values: tuple[int, ...]  #: NONE for a key whose reads it would not answer


class World(NamedTuple):
    """One complete state of the model."""

    keys: tuple[Key, ...]
    guests: tuple[SessionRecord, ...]
    sessions: tuple[Session, ...]
    calls: tuple[Call, ...]
    log: tuple[Entry, ...] = ()
    applied: int = 1
    term: int = 1
    past: DeposedLeader | None = None

    def at_key(self, key: int, **fields: Any) -> World:
        """Return this state with fields of one key replaced."""
        return self._replace(keys=put(self.keys, key, self.keys[key]._replace(**fields)))

    def at_guest(self, guest: int, **fields: Any) -> World:
        """Return this state with fields of the directory's record of a session replaced."""
        return self._replace(guests=put(self.guests, guest, self.guests[guest]._replace(**fields)))

    def at_session(self, session: int, **fields: Any) -> World:
        """Return this state with fields of one session replaced."""
        changed = self.sessions[session]._replace(**fields)
        return self._replace(sessions=put(self.sessions, session, changed))

    def at_held(self, session: int, key: int, **fields: Any) -> World:
        """Return this state with fields of one cached copy replaced."""
        held = self.sessions[session].held
        return self.at_session(session, held=put(held, key, held[key]._replace(**fields)))

    def at_call(self, place: int, **fields: Any) -> World:
        """Return this state with fields of one operation replaced."""
        return self._replace(calls=put(self.calls, place, self.calls[place]._replace(**fields)))


def put[T](items: tuple[T, ...], place: int, item: T) -> tuple[T, ...]:
    """Return `items` with the element at index `place` replaced by `item`."""
    return (*items[:place], item, *items[place + 1 :])
