"""A fake cache directory for client tests: one shard leader without a cluster.

It does as little as the protocol allows. A write waits until every other session that may have a
copy has acknowledged the invalidation or its lease has expired. Later operations on the same key
queue behind the write. The implementation favors simplicity over speed.
"""

from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Any

from broker.errors import Code
from broker.protocol import (
    AddCached,
    AnyAnswer,
    DeleteCached,
    FlushCache,
    Invalidated,
    JoinCache,
    LeaveCache,
    OwnCached,
    PutCached,
    ReadCache,
    RefusedAnswer,
    RenewCache,
    Replied,
    ReturnCached,
    SeeInvalidated,
    TellCopies,
    TouchCached,
)
from broker.wire.cache import CacheLease, OwnedChange, Read, Renewed

TELL_AGAIN_MS = 200
NOTHING = (0, None, -1)

Key = tuple[str, str]


@dataclass(slots=True)
class SessionRecord:
    """The directory's record of a session that has joined."""

    ttl_ms: int
    epoch: int = 1
    ends_ms: int = 0  #: lease expiry
    cleared: bool = True  #: whether the session has renewed in the current term
    number: int = 0
    #: Unacknowledged invalidations by number.
    unseen: dict[int, tuple[str, Key]] = field(default_factory=dict)
    copies: set[Key] = field(default_factory=set)
    recalled: set[Key] = field(default_factory=set)
    told: tuple[int, frozenset[Key]] = (0, frozenset())  #: last notification sent
    told_ms: int = 0

    def void(self, kind: str, key: Key) -> int:
        self.number += 1
        self.unseen[self.number] = (kind, key)
        return self.number

    def names(self) -> dict[str, Any]:
        def of(kind: str) -> list[Key]:
            return [key for each, key in self.unseen.values() if each == kind]

        return {
            "everything": False,
            "keys": of("key"),
            "prefixes": of("prefix"),
            "recalled": sorted(self.recalled),
        }


@dataclass(slots=True, eq=False)
class _Item:
    """A pending read or write."""

    session: int
    op: Any
    awaits: dict[int, int] | None = None  #: invalidation number awaited from each session


class FakeDirectory:
    """The leader of shard 1, which holds all keys. Times are in milliseconds."""

    def __init__(self, now_ms: Callable[[], int]) -> None:
        self.term = 1
        self.index = 10
        self.keys: dict[Key, tuple[int, Any, int]] = {}  #: version, value, expiry time
        self.owners: dict[Key, int] = {}
        self.guests: dict[int, SessionRecord] = {}
        self.out: list[tuple[int, AnyAnswer]] = []  #: outbox of (session, reply)
        self.written: Callable[[Key], None] = lambda _: None  #: called after every change
        self._now_ms = now_ms
        self._queue: list[_Item] = []
        self._answers: dict[tuple[int, int], AnyAnswer] = {}

    # --- client requests ------------------------------------------------------------------

    def handle_operation(self, session: int, op: Any) -> None:
        """Handle one operation. The reply is added to `out`, immediately or later."""
        guest = self.guests.get(session)
        match op:
            case JoinCache():
                guest = self.guests.setdefault(session, SessionRecord(op.ttl_ms))
                self._reply(session, op, (guest.epoch, guest.ttl_ms))
            case RenewCache():
                self._reply(session, op, tuple(self._renewed(session, op)))
            case SeeInvalidated():
                if guest is not None and op.term == self.term and guest.cleared:
                    self._see(guest, op.number)
                self._reply(session, op, None)
            case TellCopies():
                self._reply(session, op, None)
            case LeaveCache():
                if guest is not None:
                    guest.ends_ms = 0
                    guest.copies.clear()
                self._reply(session, op, None)
            case _:
                self._queue_up(session, op)
        self.work()

    def _renewed(self, session: int, op: RenewCache) -> Renewed:
        guest = self.guests.get(session)
        if guest is None:
            return Renewed(CacheLease.UNKNOWN, self.term, 0, self.index)
        if op.epoch != guest.epoch:
            return Renewed(CacheLease.FENCED, self.term, 0, self.index)
        if op.term != self.term:
            return Renewed(CacheLease.TERM, self.term, 0, self.index)
        guest.cleared = True
        self._see(guest, op.seen)
        guest.ends_ms = max(guest.ends_ms, self._lasts_ms(guest))
        return Renewed(CacheLease.LIVE, self.term, guest.number, self.index, **guest.names())

    def _lasts_ms(self, guest: SessionRecord) -> int:
        return self._now_ms() + guest.ttl_ms * 101 // 100 + 1

    @staticmethod
    def _see(guest: SessionRecord, number: int) -> None:
        for each in [each for each in guest.unseen if each <= number]:
            del guest.unseen[each]

    def _queue_up(self, session: int, op: Any) -> None:
        answer = self._answers.get((session, op.seq))
        if answer is not None:
            self.out.append((session, answer))
        elif isinstance(op, ReturnCached):  # bypasses the queue, which may be waiting for it
            answer = self._answers[session, op.seq] = self._done(session, op)
            self.out.append((session, answer))
        elif not any((item.session, item.op.seq) == (session, op.seq) for item in self._queue):
            self._queue.append(_Item(session, op))

    # --- per-key ordering -----------------------------------------------------------------

    def work(self) -> None:
        """Run the operations that are no longer blocked, then send invalidations and recalls."""
        again = True
        while again:
            again = False
            before: list[Any] = []
            for item in list(self._queue):
                if not any(_share_key(item.op, op) for op in before) and self._try(item):
                    self._queue.remove(item)
                    again = True
                    break
                before.append(item.op)
        self._send_notifications()

    def _try(self, item: _Item) -> bool:
        session, op = item.session, item.op
        if not isinstance(op, FlushCache) and self._recalls(session, _keys_of(op)):
            return False
        if isinstance(op, ReadCache):
            self._reply(session, op, [tuple(self._read(session, op, key)) for key in op.keys])
            return True
        if item.awaits is None:
            item.awaits = self._void(session, op)
        now = self._now_ms()
        for other, number in item.awaits.items():
            guest = self.guests[other]
            unseen = not guest.cleared or (number and any(each <= number for each in guest.unseen))
            if unseen and now < guest.ends_ms:
                return False
        answer = self._done(session, op)
        self._answers[session, op.seq] = answer
        self.out.append((session, answer))
        return True

    def _recalls(self, session: int, keys: list[Key]) -> bool:
        """Recall `keys` from other owners, fence expired ones, and return whether to wait."""
        waits = False
        for key in keys:
            owner = self.owners.get(key)
            if owner in (None, session):
                continue
            guest = self.guests[owner]
            if self._now_ms() < guest.ends_ms:
                guest.recalled.add(key)
                waits = True
            else:
                guest.epoch += 1
                self.owners = {key: who for key, who in self.owners.items() if who != owner}
                guest.recalled.clear()
        return waits

    def _void(self, session: int, op: Any) -> dict[int, int]:
        is_flush = isinstance(op, FlushCache)
        awaits = {other: 0 for other, guest in self.guests.items() if not guest.cleared}
        touches = _touches(op)
        for other, guest in self.guests.items():
            owns = any(who == other and touches(key) for key, who in self.owners.items())
            if (other == session and not is_flush) or not (owns or any(map(touches, guest.copies))):
                continue
            guest.copies = {key for key in guest.copies if not touches(key)}
            key = (op.cache, op.prefix if is_flush else op.key)
            awaits[other] = guest.void("prefix" if is_flush else "key", key)
        return awaits

    def _read(self, session: int, op: ReadCache, name: str) -> Read:
        key = (op.cache, name)
        version, value, ends_ms = self._current_value(key)
        guest = self.guests.get(session)
        keep = guest is not None and guest.cleared and not op.newest
        if guest is not None and keep:
            guest.copies.add(key)
        ttl_ms = -1 if ends_ms < 0 else ends_ms - self._now_ms()
        return Read(1, self.term, self.index, keep, version, value, ttl_ms)

    def _current_value(self, key: Key) -> tuple[int, Any, int]:
        found = self.keys.get(key, NOTHING)
        return NOTHING if 0 <= found[2] <= self._now_ms() else found

    # --- changes --------------------------------------------------------------------------

    def _done(self, session: int, op: Any) -> AnyAnswer:
        self.index += 1
        if isinstance(op, FlushCache):
            gone = [key for key in {*self.keys, *self.owners} if _touches(op)(key)]
            count = sum(self.keys.pop(key, None) is not None for key in gone)
            for key in gone:
                self.owners.pop(key, None)
                self.written(key)
            return Replied(op.seq, count)
        key = (op.cache, op.key)
        version, value, ends_ms = self._current_value(key)
        guest = self.guests.get(session)
        done = True
        match op:
            case PutCached():
                done = op.expected in (-1, version)
                if done:
                    self._store(key, op.value, op.ttl_ms)
            case DeleteCached():
                done = version > 0
                self.keys.pop(key, None)
            case AddCached():
                if isinstance(value, bytes):
                    return RefusedAnswer(op.seq, Code.PRECONDITION_FAILED, "no number")
                before = op.initial if value is None else value
                done = before is not None
                if before is not None:
                    self._store(key, before + op.by, op.ttl_ms)
            case TouchCached():
                done = version > 0
                if done:
                    ends_ms = self._now_ms() + op.ttl_ms if op.ttl_ms else -1
                    self.keys[key] = (version, value, ends_ms)
            case OwnCached():
                if guest is None or guest.epoch != op.epoch:
                    return RefusedAnswer(op.seq, Code.PRECONDITION_FAILED, "join again")
                self.owners[key] = session
            case ReturnCached():
                done = (
                    self.owners.get(key) == session
                    and guest is not None
                    and guest.epoch == op.epoch
                )
                if done:
                    self._take_back(key, op)
        if guest is not None:
            if self.owners.get(key) != session:
                guest.recalled.discard(key)
            if guest.cleared and not isinstance(op, OwnCached | ReturnCached):
                guest.copies.add(key)  # the writer may cache its own write
        self.written(key)
        version, value, _ = self._current_value(key)
        number = value if isinstance(value, int) else None
        return Replied(op.seq, (done, version, self.index, number))

    def _take_back(self, key: Key, op: ReturnCached) -> None:
        if not op.keep:
            del self.owners[key]
        if op.change == OwnedChange.VALUE:
            ends_ms = self._current_value(key)[2]
            self._store(key, op.value, op.ttl_ms)
            if op.ttl_ms < 0:
                self.keys[key] = (*self.keys[key][:2], ends_ms)
        elif op.change == OwnedChange.DELETED:
            self.keys.pop(key, None)

    def _store(self, key: Key, value: Any, ttl_ms: int) -> None:
        ends_ms = self._now_ms() + ttl_ms if ttl_ms else -1
        self.keys[key] = (self.index << 8, value, ends_ms)

    # --- replies and notifications --------------------------------------------------------

    def _reply(self, session: int, op: Any, value: Any) -> None:
        self.out.append((session, Replied(op.seq, value)))

    def _send_notifications(self) -> None:
        now = self._now_ms()
        for session, guest in self.guests.items():
            news = (guest.number, frozenset(guest.recalled))
            behind = guest.cleared and (guest.unseen or guest.recalled)
            if behind and (news != guest.told or now >= guest.told_ms + TELL_AGAIN_MS):
                guest.told_ms = now
                names = guest.names()
                answer = Invalidated(1, self.term, guest.number, self.index, **names)
                self.out.append((session, answer))
            guest.told = news

    def fail_over(self) -> None:
        """Simulate a failover. The new leader has the replicated state but tracks no copies."""
        self.term += 1
        self.index += 1
        self._queue.clear()
        for guest in self.guests.values():
            guest.cleared = False
            guest.ends_ms = self._lasts_ms(guest)
            guest.number, guest.told = 0, (0, frozenset())
            for table in (guest.unseen, guest.copies, guest.recalled):
                table.clear()


def _keys_of(op: Any) -> list[Key]:
    return [(op.cache, key) for key in (op.keys if isinstance(op, ReadCache) else (op.key,))]


def _touches(op: Any) -> Callable[[Key], bool]:
    """Return a predicate for the keys that `op` affects."""
    if isinstance(op, FlushCache):
        return lambda key: key[0] == op.cache and key[1].startswith(op.prefix)
    keys = _keys_of(op)
    return lambda key: key in keys


def _share_key(one: Any, other: Any) -> bool:
    """Return whether two operations affect a common key."""
    if isinstance(one, FlushCache):
        return isinstance(other, FlushCache) or any(map(_touches(one), _keys_of(other)))
    return any(map(_touches(other), _keys_of(one)))
