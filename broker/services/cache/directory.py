"""Cache coherence for one shard: the leader tracks cached copies and orders reads and writes.

The shard's leader keeps a *directory* of which sessions have copies of which keys. A key is *quiet*
if no write to it is pending and it is not being recalled from a session that owns it.

A read of a quiet key is answered immediately, and the leader records that the session now has a
copy. A write takes three steps:

1. The leader invalidates all copies of the key.
2. It waits until each session has acknowledged the invalidation or its lease has expired.
3. It appends the write to the log. Once the write is applied, the key is quiet again.

Meanwhile, other reads and writes of the key wait in arrival order. Writes that are already queued
at step 3 are proposed together with the first write.

`KEY_STEPS` in `broker.wire.cache` lists the states of a key in the directory, and
`broker.services.cache.service` explains why the protocol is safe.
"""

from collections import deque
from collections.abc import Callable, Iterator
from typing import Final, NamedTuple

import msgspec

from broker.core.cluster.clock import AwakeClock
from broker.core.cluster.cluster import Cluster
from broker.core.sessions.queries import DeferredAnswer
from broker.core.shard.shard import Shard
from broker.protocol import Invalidated
from broker.services.cache.busy_keys import (
    BusyKey,
    Name,
    PendingRead,
    PendingWrite,
    Waiting,
    WaitQueue,
)
from broker.services.cache.machine import CacheMachine
from broker.services.cache.metrics import CacheCounts
from broker.services.cache.routes import ReadQuestion, RenewQuestion
from broker.services.cache.sharers import Copies, Sharer
from broker.wire import commands as c
from broker.wire.cache import KEY_STEPS, CacheLease, KeyAction, KeyEvent, KeyState, Read, Renewed
from broker.wire.commands import encode

RESEND_MS: Final = 200
"""Interval after which the leader resends an unacknowledged invalidation."""
EXPIRED_PER_TICK: Final = 1_000
"""Maximum number of expired keys that a shard starts to remove in one tick."""
RETURNED_WITHIN: Final = 4
"""How long a session may take to give up a recalled key, as a multiple of its lease TTL."""
ORPHAN_CHECK_TICKS: Final = 20
"""Interval, in ticks, between scans for writes that will never reach the log."""
ANSWER_BYTES: Final = 256 << 10
"""Approximate limit on the size of the values in one response. A single value may exceed it."""
BATCH_BYTES_MAX: Final = 256 << 10
"""Maximum size of the writes that are batched with a key's first write.

In the shard's inbox, each write still counts against its own session.
"""
OWN: Final[Name] = (0, 0)
"""The identity of the leader's own writes, which remove expired keys."""
NO_ROOM: Final = 0
"""Sent instead of a `Read` if the value doesn't fit in the response. The client must retry."""


class KeyActivity(NamedTuple):
    """A key's state in the directory, for inspecting a cache."""

    state: KeyState
    for_ms: int  #: how long the key has been in this state
    waiters: list[tuple[int, bool]]
    """(session ID, whether it is writing) for each waiting operation, in arrival order.

    Session 0 is the leader itself, waiting to remove the expired key.
    """
    #: sessions that may have a copy; in the CLEARING state, the write waits for these sessions
    sharers: list[int]


class KeyDirectory:
    """Tracks which sessions have cached a shard's keys, and queues operations on busy keys.

    It exists only in the leader's memory and lasts for one Raft term. Every new term starts with a
    new `KeyDirectory`.
    """

    def __init__(
        self, shard: Shard, cluster: Cluster, clock: AwakeClock, tell: Callable[[], None]
    ) -> None:
        """Start a directory for the current term.

        `clock` does not count the time during which this node was paused. `tell` is a callback that
        sends the result of `take_invalidations` to the sessions.
        """
        self.term = shard.raft.term
        self.copies = Copies()
        self.sharers: dict[int, Sharer] = {}
        self.pending_notifications: dict[int, None] = {}  #: sessions with invalidations to send
        self._shard, self._cluster, self._clock, self._send_notifications = (
            shard,
            cluster,
            clock,
            tell,
        )
        self._cache = shard.machine[CacheMachine]
        self._counts = cluster.counters.of(CacheCounts)
        self._busy: dict[bytes, BusyKey] = {}  #: keys that have an operation in progress
        self._flushes: deque[BusyKey] = deque()  #: pending flushes; only the first one is running
        self._unclear: dict[int, None] = {}
        """Sessions that may have copies known only to an earlier leader."""
        self._fresh: list[Sharer] = []
        #: sessions whose leases and acknowledgements are checked on every tick
        self._behind: dict[int, None] = {}
        self._expiring: list[bytes] = []  #: expired keys whose removal the next tick proposes
        for node in self._cache.nodes():
            sharer = Sharer(node.session, node.ttl_ms, cleared=False, fresh=True)
            self.sharers[node.session] = sharer
            self._unclear[node.session] = self._behind[node.session] = None
            self._fresh.append(sharer)

    # --- writes ---------------------------------------------------------------------------

    def offer(self, item: Waiting, others: WaitQueue | None = None) -> None:
        """Start a new write, or resume a queued read or write.

        A write goes to the shard's inbox once no other session has a copy of the key. It is queued
        if the key is busy. `others` holds the reads and writes that are queued behind this item for
        the same key.
        """
        if isinstance(item, PendingRead):
            answer = self.read(item.question, item.later, keep=item.keep)
            if not isinstance(answer, DeferredAnswer):
                item.later.respond(answer)
            return
        if item.session and not self._cluster.is_open(item.session):
            return
        command = item.command
        if isinstance(command, c.CacheFlush):
            self._offer_flush(item, command.prefix)
            return
        if isinstance(command, c.CacheReturn):
            # No other session has a copy. If one does, the state machine rejects the return.
            self._send(item)
            return
        key = command.keys[0] if isinstance(command, c.CacheExpire) else command.key
        busy = self._busy.get(key)
        if busy is None:
            busy = next((flush for flush in self._flushes if key.startswith(flush.key)), None)
        if busy is not None:
            if not busy.has_write(item.name):
                busy.waiting.add(item)
            return
        busy = self._busy[key] = BusyKey(key, waiting=WaitQueue() if others is None else others)
        self._begin(busy, item)

    def _begin(self, busy: BusyKey, write: PendingWrite) -> None:
        busy.write = write
        owner = self._cache.owner(busy.key)
        if owner is not None and owner != write.session:
            self._transition(busy, KeyEvent.WRITE_OWNED)
            return
        # The writer keeps its copy unless its write is batched with others; see `_propose`.
        is_crowd = isinstance(write.command, c.CacheChange) and busy.waiting.has_changes
        for session in self.copies.take(busy.key, 0 if is_crowd else write.session):
            sharer = self.sharers[session]
            sharer.copies.pop(busy.key, None)
            self._invalidate(busy, sharer, sharer.invalidate(busy.key))
        self._await_unclear(busy)
        self._transition(busy, KeyEvent.WRITE_SHARED if busy.awaits else KeyEvent.WRITE)

    def _transition(self, busy: BusyKey, want: KeyEvent) -> None:
        """Apply the transition in `KEY_STEPS` for an event and perform its action."""
        state, action = KEY_STEPS[busy.state, want]
        self._enter(busy, state)
        match action:
            case KeyAction.PROPOSE:
                self._propose(busy)
            case KeyAction.RECALL:
                self._recall(busy)
            case KeyAction.NEXT:
                self._close(busy)
            case KeyAction.INVALIDATE | KeyAction.WAIT | KeyAction.ANSWER:
                pass  # invalidations are sent later in the iteration; the caller does the rest

    def _enter(self, busy: BusyKey, state: KeyState) -> None:
        if state is not busy.state:
            clock_ms = self._cluster.clock_ms
            self._counts.count_transition(busy.state, state, max(0, clock_ms - busy.since_ms))
            busy.state, busy.since_ms = state, clock_ms

    def _propose(self, busy: BusyKey) -> None:
        """Propose a key's write, batched with any queued writes that change only the key's value.

        The order within a batch is undefined, so none of its writers keeps a copy. Writes are
        batched only if no session currently has a copy. Otherwise, a writer that is retrying a
        write that was applied long ago would keep reading its stale copy.
        """
        write = busy.write
        assert write is not None
        others: list[PendingWrite] = []
        if (
            isinstance(write.command, c.CacheChange)
            and self._cache.owner(busy.key) is None
            and next(self.copies.of(busy.key), None) is None
        ):
            changes = busy.waiting.take_changes(BATCH_BYTES_MAX)
            others = [other for other in changes if self._cluster.is_open(other.session)]
        for each in (write, *others):
            busy.beside[each.name] = 0
            self._send(each, crowded=bool(others))

    def _send(self, write: PendingWrite, *, crowded: bool = False) -> None:
        command, data = write.command, write.data
        if isinstance(command, c.CacheExpire):
            self._expiring += command.keys
            return
        if crowded:
            assert isinstance(command, c.CacheChange)
            data = encode(msgspec.structs.replace(command, crowded=True))
        self._shard.inbox.add(write.session, data, write.topology)

    def _close(self, busy: BusyKey) -> None:
        """Finish the operation on a busy key and resume its queued reads and writes in order."""
        del self._busy[busy.key]
        waiting = busy.waiting
        if busy.write is not None:
            # the owner has returned the key, so the write can start
            self.offer(busy.write, waiting)
        while waiting and busy.key not in self._busy:
            self.offer(waiting.next(), waiting)
        following = self._busy.get(busy.key)
        if following is not None and following.waiting is not waiting:
            for item in waiting:
                following.waiting.add(item)
        if self._flushes:
            self._start_flush()

    # --- flushes --------------------------------------------------------------------------

    def _offer_flush(self, write: PendingWrite, prefix: bytes) -> None:
        if not any(flush.has_write(write.name) for flush in self._flushes):
            self._flushes.append(BusyKey(prefix, write=write))
            self._start_flush()

    def _start_flush(self) -> None:
        """Start the oldest queued flush, unless a key with its prefix is busy.

        Operations already in progress on those keys finish first, and later writes wait for the
        flush.
        """
        flush = self._flushes[0]
        while flush.state is KeyState.QUIET and not self._is_wanted(flush):
            self._end_flush()
            if not self._flushes:
                return
            flush = self._flushes[0]
        if flush.state is not KeyState.QUIET or any(
            key.startswith(flush.key) for key in self._busy
        ):
            return
        for sharer in self.sharers.values():
            node = self._cache.node(sharer.session)
            if sharer.copies or sharer.former or (node is not None and node.owned):
                self._invalidate(flush, sharer, sharer.invalidate_prefix(flush.key))
        self._await_unclear(flush)
        self._transition(flush, KeyEvent.WRITE_SHARED if flush.awaits else KeyEvent.WRITE)

    def _is_wanted(self, flush: BusyKey) -> bool:
        """Return whether the session that requested a flush is still open.

        The log never accepts a flush from a session that has ended.
        """
        return flush.write is not None and self._cluster.is_open(flush.write.session)

    def _finish_flush(self, session: int, seq: int) -> None:
        if not self._flushes or not self._flushes[0].has_write((session, seq)):
            return
        self._end_flush()
        if self._flushes:
            self._start_flush()

    def _end_flush(self) -> None:
        """Remove the first flush and resume the reads and writes that it blocked."""
        flush = self._flushes.popleft()
        self._enter(flush, KeyState.QUIET)
        for item in flush.waiting:
            self.offer(item)

    def _flush_under_way(self, key: bytes) -> BusyKey | None:
        """Return the running flush that covers a key, or None. Queued flushes don't block reads."""
        if not self._flushes or self._flushes[0].state is KeyState.QUIET:
            return None
        return self._flushes[0] if key.startswith(self._flushes[0].key) else None

    # --- reads ----------------------------------------------------------------------------

    def read(
        self, question: ReadQuestion, later: DeferredAnswer, *, keep: bool
    ) -> list[Read | int] | DeferredAnswer:
        """Return the values of the requested keys, or `later` if any of them is busy.

        `keep` allows the requesting session to cache the values.
        """
        for key in question.keys:
            owner = self._cache.owner(key)
            want = KeyEvent.READ if owner in (None, question.session) else KeyEvent.READ_OWNED
            busy = self._busy.get(key) or self._flush_under_way(key)
            turn = KEY_STEPS[KeyState.QUIET if busy is None else busy.state, want]
            if turn.action is KeyAction.ANSWER:
                continue
            if busy is None:
                busy = self._busy[key] = BusyKey(key)
                self._transition(busy, want)
            busy.waiting.add(PendingRead(later, question, keep))
            return later
        return self._values(question, keep=keep)

    def _values(self, question: ReadQuestion, *, keep: bool) -> list[Read | int]:
        sharer = self.sharers.get(question.session) if keep else None
        if sharer is not None and not sharer.cleared:
            sharer = None
        copies_max, left = self._cluster.config.cached_max, ANSWER_BYTES
        answers: list[Read | int] = []
        for key in question.keys:
            if left <= 0:
                answers.append(NO_ROOM)
                continue
            read = self._value(key)
            if isinstance(read.value, bytes):
                left -= len(read.value)
            is_owned = (
                self._cache.owner(key) is not None
            )  # an owned key can only be read by its owner; see `read`
            if (
                sharer is not None
                and read.ttl_ms
                and not is_owned  # an owner already has a copy, which is recalled instead
                and self.copies.count < copies_max
            ):
                self._record_copy(sharer, key)
                read = read._replace(keep=True)
            answers.append(read)
        self._counts.reads += len(answers)
        return answers

    def _value(self, key: bytes) -> Read:
        """Read a key's value and return it as a `Read` that the client may not cache.

        A `ttl_ms` of 0 in the result means that the key has expired and will soon be removed.
        """
        shard = self._shard
        found = shard.machine[CacheMachine].stored_value(key)
        if found is None:
            return Read(shard.number, self.term, shard.applied, False, 0, None, -1)
        ttl_ms = max(0, found.expires_ms - self._cluster.unix_ms) if found.expires_ms else -1
        value: bytes | int
        value = shard.read_value_command(found.id).value if found.number is None else found.number
        return Read(shard.number, self.term, shard.applied, False, found.version, value, ttl_ms)

    def _record_copy(self, sharer: Sharer, key: bytes) -> None:
        if self.copies.record(sharer, key, self._cluster.config.cached_per_session_max):
            self._counts.invalidations += 1
            self._schedule_notification(sharer)

    # --- sessions -------------------------------------------------------------------------

    def renew(self, question: RenewQuestion) -> Renewed | None:
        """Renew a session's lease and return its status.

        Return None if the session is being fenced, in which case the client must retry.
        """
        as_of = self._shard.applied
        node = self._cache.node(question.session)
        sharer = self.sharers.get(question.session)
        if node is None or node.over or sharer is None:
            return Renewed(CacheLease.UNKNOWN, self.term, 0, as_of)
        if sharer.fencing:
            return None
        if question.epoch != node.epoch:
            return Renewed(CacheLease.FENCED, self.term, 0, as_of)
        if question.term != self.term:
            return Renewed(CacheLease.TERM, self.term, 0, as_of)
        if not sharer.cleared:
            sharer.cleared = True
            self._unclear.pop(sharer.session, None)
            if (
                node.lost_keys
            ):  # the session may not have been notified that a flush revoked its keys
                sharer.invalidate_all()
        self._record_acknowledgement(sharer, question.seen)
        if not sharer.fresh:
            sharer.fresh = True
            self._fresh.append(sharer)
            self._cluster.need_ticks()
        unseen = sharer.unacknowledged()
        return Renewed(CacheLease.LIVE, self.term, unseen.number, as_of, *unseen[1:])

    def acknowledge(self, session: int, number: int) -> None:
        """Record that a session has acknowledged this term's invalidations up to `number`."""
        sharer = self.sharers.get(session)
        if sharer is not None and sharer.cleared:
            self._record_acknowledgement(sharer, number)

    def leave(self, session: int) -> None:
        """Forget the copies of a session that stops using the cache, and expire its lease."""
        sharer = self.sharers.get(session)
        if sharer is not None:
            sharer.fresh, sharer.expires_ms = False, 0
            self.copies.forget(sharer)
            self._expire_lease(sharer)

    def handle_session_end(self, session: int) -> None:
        """Record that a log entry has ended a session.

        Its client may not know that yet and may keep reading its copies until the lease expires.
        """
        if session in self.sharers:
            self._behind[session] = None

    def _record_acknowledgement(self, sharer: Sharer, number: int) -> None:
        before = sharer.seen
        sharer.acknowledge(number)
        self._counts.heeded += sharer.seen - before
        self.copies.forget_acknowledged(sharer)
        self._release(sharer, sharer.seen)

    def _release(self, sharer: Sharer, number: int) -> None:
        """Stop waiting for a session that has acknowledged all invalidations up to `number`."""
        for busy in [busy for busy, at in sharer.awaited.items() if at <= number]:
            self._stop_waiting(busy, sharer)

    def _release_late(self, sharer: Sharer, awake_ms: int) -> None:
        """Stop waiting for a session that renews its lease but doesn't acknowledge invalidations.

        The session may not be receiving invalidations at all. However, every renewal response also
        lists the invalid copies. So once the lease that was current at the time of the invalidation
        has expired, the session has either dropped the copies or lost its lease, and the writes can
        proceed.
        """
        for busy in list(sharer.awaited):
            if 0 < busy.awaits[sharer.session] <= awake_ms:
                self._counts.lapses += 1
                self._stop_waiting(busy, sharer)

    def _stop_waiting(self, busy: BusyKey, sharer: Sharer) -> None:
        """Make a write or flush stop waiting for a session.

        The write or flush is proposed once it has no more sessions to wait for.
        """
        del sharer.awaited[busy]
        busy.awaits.pop(sharer.session, None)
        if not busy.awaits and busy.state is KeyState.CLEARING:
            self._transition(busy, KeyEvent.CLEARED)

    def _expire_lease(self, sharer: Sharer) -> None:
        """Handle the expiry of a session's lease.

        Writes stop waiting for the session, and other sessions can take over the keys that it owns.
        """
        self._unclear.pop(sharer.session, None)
        if sharer.awaited:
            self._counts.lapses += 1
        self._release(sharer, sharer.number)
        node = self._cache.node(sharer.session)
        if node is None:
            self._dismiss(sharer)
        elif node.over or sharer.recalled:
            self._fence(sharer, node.epoch)

    def _fence(self, sharer: Sharer, epoch: int) -> None:
        if not sharer.fencing:
            sharer.fencing = True
            self._counts.fencings += 1
            self._shard.submit(c.CacheFence(sharer.session, epoch))

    def _fence_late(self, sharer: Sharer, epoch: int, awake_ms: int) -> None:
        """Revoke the keys of a session that renews its lease but doesn't give up a recalled key.

        The session no longer uses the key, for the reason given in `_release_late`. Its changes may
        still be in transit, though, so it gets some time to return the key.
        """
        since_ms = min(sharer.recalled.values(), default=awake_ms)
        if awake_ms - since_ms > RETURNED_WITHIN * sharer.ttl_ms:
            self._fence(sharer, epoch)

    def _dismiss(self, sharer: Sharer) -> None:
        """Forget a session that has ended and can no longer read any copy."""
        self.copies.forget(sharer)
        del self.sharers[sharer.session]
        self._behind.pop(sharer.session, None)

    def _invalidate(self, busy: BusyKey, sharer: Sharer, number: int) -> None:
        """Notify a session of an invalidation and make the write wait for its acknowledgement.

        Writes don't wait for a session without a live lease, which receives the invalidation when
        it renews.
        """
        self._counts.invalidations += 1
        if sharer.is_live(self._clock.awake_ms):
            self._await(busy, sharer, number)
            self._schedule_notification(sharer)

    def _await(self, busy: BusyKey, sharer: Sharer, number: int) -> None:
        busy.awaits[sharer.session] = 0 if sharer.fresh else sharer.expires_ms
        sharer.awaited[busy] = number
        self._behind[sharer.session] = None

    def _await_unclear(self, busy: BusyKey) -> None:
        """Make a write wait for every session whose copies are unknown to this leader.

        That includes the writer: until it has acknowledged the new term, it may still read from the
        former leader, which doesn't have the write.
        """
        for session in self._unclear:
            self._await(busy, self.sharers[session], 0)

    def _recall(self, busy: BusyKey) -> None:
        owner = self._cache.owner(busy.key)
        assert owner is not None
        sharer, busy.owner = self.sharers[owner], owner
        sharer.recalled.setdefault(busy.key, self._clock.awake_ms)
        self._behind[owner] = None
        self._counts.recalls += 1
        if sharer.is_live(self._clock.awake_ms):
            self._schedule_notification(sharer)

    # --- applied entries ------------------------------------------------------------------

    def handle_applied(self, command: c.CacheCommand) -> None:
        """Update the directory after the shard has applied a cache command."""
        match command:
            case c.CacheJoin(session=session):
                node = self._cache.node(session)
                if node is not None and session not in self.sharers:
                    self.sharers[session] = Sharer(session, node.ttl_ms, cleared=True)
            case c.CacheFence(session=session):
                self._handle_fence(session)
            case c.CacheExpire(keys=keys):
                self._counts.expired += len(keys)
                for key in keys:
                    busy = self._busy.get(key)
                    if busy is not None:
                        self._finish_write(busy, OWN)
            case c.CacheFlush(session=session, seq=seq):
                self._counts.writes += 1
                self._finish_flush(session, seq)
            case _:
                self._counts.writes += 1
                self._handle_write(command, command.key)

    def _handle_write(self, command: c.CacheWrite, key: bytes) -> None:
        sharer = self.sharers.get(command.session)
        is_alone = isinstance(command, c.CacheChange) and not command.crowded
        if is_alone and sharer is not None and sharer.cleared:
            self._record_copy(sharer, key)  # the writer caches the value that it wrote
        self._check_recall(key)
        busy = self._busy.get(key)
        if busy is not None:
            self._finish_write(busy, (command.session, command.seq))

    def _check_recall(self, key: bytes) -> None:
        """Resume the operations waiting for a recalled key if the owner has given up the key."""
        busy = self._busy.get(key)
        if busy is None or busy.state is not KeyState.RECALLING:
            return
        if self._cache.owner(key) is None:
            if (sharer := self.sharers.get(busy.owner)) is not None:
                sharer.recalled.pop(key, None)
            self._transition(busy, KeyEvent.RETURNED)

    def _finish_write(self, busy: BusyKey, name: Name) -> None:
        """Record that a write was applied or abandoned.

        The key is released once every write in the batch has finished. Writes that this directory
        did not propose are ignored.
        """
        if busy.beside.pop(name, None) is not None and not busy.beside:
            busy.write = None
            self._transition(busy, KeyEvent.APPLIED)

    def _handle_fence(self, session: int) -> None:
        sharer = self.sharers.get(session)
        if sharer is None:
            return
        recalled, sharer.recalled = sharer.recalled, {}
        sharer.fencing = False
        if self._cache.node(session) is None:
            self._dismiss(sharer)
        for key in recalled:
            self._check_recall(key)

    # --- timers ---------------------------------------------------------------------------

    def tick(self) -> None:
        """Update leases, resend unacknowledged invalidations and start removing expired keys."""
        self._start_lease_timers()
        self._check_sessions()
        if self._behind:
            self._cluster.need_ticks()
        self._expire()
        if self._cluster.is_tick_due(ORPHAN_CHECK_TICKS):
            self._abandon_orphaned_writes()

    def _start_lease_timers(self) -> None:
        """Set the expiry time of each lease that was renewed since the last tick.

        Counting from the tick after the renewal ensures that a lease never expires early.
        """
        fresh, self._fresh = self._fresh, []
        for sharer in fresh:
            if sharer.fresh:
                sharer.fresh = False
                ttl_ms = sharer.ttl_ms
                sharer.expires_ms = self._clock.awake_ms + ttl_ms + -(-ttl_ms // 100) + 1
                for busy in sharer.awaited:
                    busy.awaits[sharer.session] = busy.awaits[sharer.session] or sharer.expires_ms

    def _check_sessions(self) -> None:
        awake_ms, now_ms = self._clock.awake_ms, self._cluster.now_ms
        for session in list(self._behind):
            sharer = self.sharers[session]
            if not sharer.is_live(awake_ms):
                self._expire_lease(sharer)
                if not sharer.fencing:
                    # the session receives its pending invalidations when it renews its lease
                    self._behind.pop(session, None)
                continue
            self._release_late(sharer, awake_ms)
            node = self._cache.node(session)
            if node is not None:
                self._fence_late(sharer, node.epoch, awake_ms)
            if sharer.is_behind:
                if now_ms - sharer.notified_ms >= RESEND_MS:
                    self._schedule_notification(sharer)
            elif session not in self._unclear and node is not None and not node.over:
                del self._behind[session]

    def _expire(self) -> None:
        unix_ms = self._cluster.unix_ms
        for key in self._cache.due(unix_ms, EXPIRED_PER_TICK):
            if key not in self._busy:
                self.offer(PendingWrite(0, 0, b"", 0, c.CacheExpire((key,), unix_ms)))
        if self._expiring:
            keys, self._expiring = self._expiring, []
            self._shard.submit(c.CacheExpire(tuple(keys), unix_ms))

    def _abandon_orphaned_writes(self) -> None:
        """Abandon writes whose session ended before they reached the log.

        The log never accepts such writes.
        """
        shard = self._shard
        for busy in [*self._busy.values(), *self._flushes]:
            for name, lost_at in list(busy.beside.items()):
                if self._cluster.is_open(name[0]):
                    continue
                if not lost_at:
                    busy.beside[name] = shard.raft.last_index
                elif shard.applied < lost_at:
                    pass
                elif busy in self._flushes:
                    self._finish_flush(*name)
                else:
                    self._finish_write(busy, name)

    # --- notifications --------------------------------------------------------------------

    def _schedule_notification(self, sharer: Sharer) -> None:
        self._behind[sharer.session] = self.pending_notifications[sharer.session] = None
        self._cluster.need_ticks()
        self._cluster.defer(self._send_notifications)

    def take_invalidations(self) -> Iterator[tuple[int, Invalidated]]:
        """Yield (session, unacknowledged invalidations) for each session that must be notified."""
        untold, self.pending_notifications = self.pending_notifications, {}
        for session in untold:
            sharer = self.sharers.get(session)
            if sharer is None:
                continue
            sharer.notified_ms = self._cluster.now_ms
            number, everything, *names = sharer.unacknowledged()
            shard, as_of = self._shard.number, self._shard.applied
            lists = map(list, names)
            yield session, Invalidated(shard, self.term, number, as_of, everything, *lists)

    # --- inspection -----------------------------------------------------------------------

    def activity(self, key: bytes) -> KeyActivity:
        """Return a key's state, its waiting sessions and the sessions that may have a copy."""
        sharers = dict.fromkeys(self.copies.of(key))
        busy = self._busy.get(key) or self._flush_under_way(key)
        if busy is None:
            return KeyActivity(KeyState.QUIET, 0, [], list(sharers))
        writers = [(session, True) for session, _ in busy.beside]
        if not writers and busy.write is not None:
            writers = [_waiter(busy.write)]
        waiters = list(dict.fromkeys([*writers, *map(_waiter, busy.waiting)]))
        for_ms = max(0, self._cluster.clock_ms - busy.since_ms)
        return KeyActivity(busy.state, for_ms, waiters, list(sharers | busy.awaits))

    def lease_left_ms(self, session: int) -> int:
        """Return the remaining time of a session's lease, or 0 if it has expired."""
        sharer = self.sharers.get(session)
        if sharer is None:
            return 0
        left_ms = sharer.expires_ms - self._clock.awake_ms
        return sharer.ttl_ms if sharer.fresh else max(0, left_ms)


def _waiter(item: Waiting) -> tuple[int, bool]:
    if isinstance(item, PendingRead):
        return item.question.session, False
    return item.session, True
