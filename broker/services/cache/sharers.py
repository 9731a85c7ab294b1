"""Tracks, in the leader's memory, which sessions may have cached copies of which keys.

A *sharer* is a session that may have copies. The leader numbers each session's invalidations
consecutively. `Sharer.number` is the last number issued, and `Sharer.seen` is the last one that the
session has acknowledged. The invalidations in between are repeated in every message to the session
until it acknowledges them.

Copies are indexed in both directions. `Copies` maps each key to the sessions that a write to the
key must wait for, and `Sharer.copies` holds the keys to forget when a session ends.

Sessions don't report the copies that they evict, so a session may have fewer copies than the leader
has recorded, but never more. If the leader has recorded too many, it invalidates all of the
session's copies and keeps tracking them until the session acknowledges.
"""

from collections.abc import Iterator
from dataclasses import dataclass, field
from typing import Final, NamedTuple

from broker.services.cache.busy_keys import BusyKey


class Copies:
    """The copies of one shard's keys that the leader has recorded in this term, indexed by key."""

    def __init__(self) -> None:
        self.count = 0
        self._by_key: dict[bytes, dict[int, None]] = {}

    def of(self, key: bytes) -> Iterator[int]:
        """Return the sessions that may have a copy of the key."""
        return iter(self._by_key.get(key, ()))

    def record(self, sharer: Sharer, key: bytes, most: int) -> bool:
        """Record that a session now has a copy of the key.

        `most` is the maximum number of copies tracked per session. Return True if the new copy
        exceeds that limit, in which case the session must be told to drop all its other copies.
        """
        if key in sharer.copies:
            return False
        is_full = len(sharer.copies) >= most
        if is_full:
            # the session may use these copies until it acknowledges the invalidation
            sharer.former |= sharer.copies
            sharer.copies = {}
            sharer.cleared_at = sharer.invalidate_all()
        sharer.copies[key] = None
        sessions = self._by_key.setdefault(key, {})
        if sharer.session not in sessions:
            sessions[sharer.session] = None
            self.count += 1
        return is_full

    def take(self, key: bytes, writer: int) -> list[int]:
        """Forget a key's copies and return the sessions whose copies must be invalidated.

        The writer is excluded and its copy stays recorded. The write may be a delayed duplicate of
        one that was applied long ago, in which case the writer is still reading its copy. The same
        applies to a request for ownership: the writer may have abandoned the request and read the
        key since.
        """
        sessions = self._by_key.pop(key, {})
        others = [session for session in sessions if session != writer]
        if len(others) < len(sessions):
            self._by_key[key] = {writer: None}
        self.count -= len(others)
        return others

    def forget_acknowledged(self, sharer: Sharer) -> None:
        """Forget a session's former copies once it has acknowledged dropping them."""
        if sharer.former and sharer.seen >= sharer.cleared_at:
            former, sharer.former = sharer.former, {}
            for key in former:
                if key not in sharer.copies:
                    self._forget(sharer.session, key)

    def forget(self, sharer: Sharer) -> None:
        """Forget all of a session's copies."""
        for key in (*sharer.copies, *sharer.former):
            self._forget(sharer.session, key)
        sharer.copies, sharer.former = {}, {}

    def _forget(self, session: int, key: bytes) -> None:
        sessions = self._by_key.get(key)
        if sessions is not None and session in sessions:
            del sessions[session]
            self.count -= 1
            if not sessions:
                del self._by_key[key]


UNSEEN_MAX: Final = 256
"""Maximum number of keys listed in an invalidation. Beyond it, all copies are invalidated."""

Names = tuple[tuple[str, str], ...]


class PendingInvalidations(NamedTuple):
    """A session's unacknowledged invalidations, as sent in `Invalidated` and `Renewed`.

    The session must drop these copies before it relies on its renewed lease.
    """

    number: int
    everything: bool
    keys: Names
    prefixes: Names
    recalled: Names


@dataclass(slots=True)
class Sharer:
    """A session that may have copies: its lease, copies and unacknowledged invalidations.

    Lease times are in milliseconds on `AwakeClock`, which excludes the leader's own pauses.
    """

    session: int
    ttl_ms: int  #: the lease's TTL
    #: the session has acknowledged this Raft term, so it has no copies from earlier terms
    cleared: bool
    fresh: bool = False  #: the lease was renewed since the last tick
    expires_ms: int = 0  #: time by which the lease is guaranteed to have expired
    fencing: bool = False  #: the leader has proposed to revoke the session's keys
    notified_ms: int = 0
    number: int = 0
    seen: int = 0
    copies: dict[bytes, None] = field(default_factory=dict)
    """The keys that the session has cached, possibly including some that it has evicted."""
    former: dict[bytes, None] = field(default_factory=dict)
    """Keys that the session may still have cached until it acknowledges invalidation
    `cleared_at`.
    """
    cleared_at: int = 0
    awaited: dict[BusyKey, int] = field(default_factory=dict)
    """Writes that wait for this session, each mapped to the invalidation number it waits for.

    0 means that the write waits for the session to acknowledge the leader's new term.
    """
    recalled: dict[bytes, int] = field(default_factory=dict)
    """Keys that the session owns and must return, each mapped to the time it was recalled."""
    _keys: dict[bytes, int] = field(default_factory=dict)
    _prefixes: dict[bytes, int] = field(default_factory=dict)
    _everything: int = 0

    def is_live(self, awake_ms: int) -> bool:
        """Return whether the session's lease may still allow it to read its copies."""
        return self.fresh or awake_ms < self.expires_ms

    @property
    def is_behind(self) -> bool:
        """Whether the session has an unacknowledged invalidation or an unreturned recalled key."""
        return self.number > self.seen or bool(self.recalled)

    def invalidate(self, key: bytes) -> int:
        """Invalidate the session's copy of a key and return the invalidation's number.

        The copy is gone once the session has acknowledged that number.
        """
        self.number += 1
        if self._everything or len(self._keys) >= UNSEEN_MAX:
            return self._all()
        self._keys[key] = self.number
        return self.number

    def invalidate_prefix(self, prefix: bytes) -> int:
        """Invalidate the session's copies of all keys with a prefix; see `invalidate`."""
        self.number += 1
        if self._everything or len(self._prefixes) >= UNSEEN_MAX:
            return self._all()
        self._prefixes[prefix] = self.number
        return self.number

    def invalidate_all(self) -> int:
        """Invalidate all of the session's current copies; see `invalidate`."""
        self.number += 1
        return self._all()

    def _all(self) -> int:
        self._everything = self.number
        self._keys.clear()
        self._prefixes.clear()
        return self.number

    def acknowledge(self, number: int) -> None:
        """Record that the session has acknowledged all invalidations up to `number`."""
        if number <= self.seen:
            return
        self.seen = min(number, self.number)
        if self._everything <= self.seen:
            self._everything = 0
        for unseen in (self._keys, self._prefixes):
            for name in [name for name, at in unseen.items() if at <= self.seen]:
                del unseen[name]

    def unacknowledged(self) -> PendingInvalidations:
        """Return all invalidations that the session has not acknowledged."""
        return PendingInvalidations(
            self.number,
            bool(self._everything),
            _names(self._keys),
            _names(self._prefixes),
            _names(self.recalled),
        )


def _names(keys: dict[bytes, int]) -> Names:
    """Decode internal keys into (cache name, key) pairs, omitting the session's virtual host."""
    return tuple(name_of(key) for key in keys)


def name_of(key: bytes) -> tuple[str, str]:
    """Decode the result of `placement.cache_key` into (cache, key)."""
    _, cache, name = key.decode().split("\0", 2)
    return cache, name
