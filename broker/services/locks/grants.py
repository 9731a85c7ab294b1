"""Grants locks and manages their wait queues according to the table in `transitions`.

Each grant has a fencing token:

    token = max(last + 1, now_ms << 10)

The last token is part of the replicated state, so tokens keep increasing across failovers, restarts
and snapshots.
"""

from broker.core.shard.contract import Context
from broker.services.locks.deadlocks import CycleLink, cycle_report, find_cycle, member_of
from broker.services.locks.lapses import Lapses
from broker.services.locks.lock import (
    TOKEN_SHIFT,
    DeadlockRecord,
    Ended,
    LockEntry,
    LockHold,
    Owner,
    Wait,
)
from broker.services.locks.metrics import LockCounts
from broker.services.locks.registry import LockRegistry
from broker.services.locks.timers import LockTimers
from broker.services.locks.transitions import HOLDING, MOVES, WAITING, OwnerEvent
from broker.wire.effects import LockNotification
from broker.wire.locks import Cycle, LockOutcome, Mode

ENDED_MAX = 64
"""Maximum number of finished lock requests whose outcome is remembered for each session."""
DEADLOCKS_MAX = 100
"""Maximum number of recent deadlocks that a shard keeps for inspection."""
VICTIMS_MAX = 16
"""Maximum number of other owners' waits that one new wait may abort.

Beyond it, the new wait's own owner becomes the victim, which bounds the time to apply a log entry.
"""

_NOTIFIED_EVENTS = (
    OwnerEvent.TIMEOUT,
    OwnerEvent.DEADLOCK,
    OwnerEvent.LOSE,
    OwnerEvent.CLOSE,
    OwnerEvent.BREAK,
)
"""Events that end a wait without the client canceling it, so the client must be notified."""
_REVOKING_EVENTS = (OwnerEvent.LOSE, OwnerEvent.BREAK)
"""Events that revoke a lock from its holder."""


class LockGrants:
    """Grants locks in FIFO order, resolves deadlocks and remembers the outcomes of requests."""

    def __init__(self, context: Context) -> None:
        self.context = context
        self.registry = LockRegistry()
        self.times = LockTimers()
        self.last_token = 0
        self.lapses = Lapses()
        self.deadlocks: list[DeadlockRecord] = []
        self.tally = LockCounts()
        #: The wait that the current command is creating. Its outcome is returned in the response
        #: instead of a notification.
        self._asked: Wait | None = None

    def load(
        self, last_token: int, registry: LockRegistry, deadlocks: list[DeadlockRecord]
    ) -> None:
        """Restore the state from a checkpoint. The counters are not reset."""
        self.last_token, self.registry, self.deadlocks = last_token, registry, deadlocks
        self.times = LockTimers()
        for lock in registry.in_use():
            if lock.free_at_ms:
                self.times.delay(lock)
            for wait in lock.waits():
                self.times.watch(wait)

    def check(self) -> None:
        """Assert the invariants that hold between commands."""
        self.registry.check()
        self.times.check(self.registry)
        for lock in self.registry.in_use():
            assert all(hold.token <= self.last_token for hold in lock.holds())
            if (wait := lock.next) is not None and not lock.free_at_ms:
                assert not self.is_free(lock, wait), "the first in the queue could have it"

    # --- grants ---------------------------------------------------------------------------

    def grant_hold(self, hold: LockHold, mode: Mode) -> LockHold:
        """Grant a lock to an owner that neither holds it nor waits for it."""
        hold.lock.mode, hold.token = mode, self._token()
        self.lapses.on_granted(hold.lock)
        self.registry.hold(hold)
        return hold

    def upgrade(self, hold: LockHold, request: int) -> None:
        """Upgrade the lock's only holder to exclusive mode, with a new token."""
        hold.lock.mode = Mode.EXCLUSIVE
        hold.token = self._token()
        self.lapses.on_granted(hold.lock)
        self.registry.reindex_hold(hold, request)

    def advance(self, lock: LockEntry) -> None:
        """Grant a lock to its waiters in order, stopping at the first that must keep waiting."""
        while (wait := lock.next) is not None and self.is_free(lock, wait):
            self._grant(wait)
        self.registry.forget(lock)

    def is_free(self, lock: LockEntry, wait: Wait) -> bool:
        """Return whether `wait`, the first in the queue, can be granted now."""
        if wait.hold is not None:
            return lock.held == 1 and lock.free_at_ms <= self.context.now_ms
        return lock.admits(wait.mode, self.context.now_ms)

    def _grant(self, wait: Wait) -> None:
        lock, hold = wait.lock, wait.hold
        move = MOVES[lock.state_of(wait.owner), OwnerEvent.GRANT]
        self._end(wait)
        if hold is not None:
            self.upgrade(hold, wait.request)
        else:
            request, delay_ms = wait.request, wait.delay_ms
            hold = LockHold(lock, wait.lease, wait.agent, request, delay_ms, wait.note)
            self.grant_hold(hold, wait.mode)
        assert lock.state_of(wait.owner) is move.to and move.outcome is not None
        if wait is not self._asked:
            told = LockNotification(
                wait.lease.session, wait.request, move.outcome, hold.token, None
            )
            self.context.effects.append(told)

    def _token(self) -> int:
        self.last_token = max(self.last_token + 1, self.context.now_ms << TOKEN_SHIFT)
        self.tally.grants += 1
        return self.last_token

    # --- waits ----------------------------------------------------------------------------

    def wait(self, wait: Wait) -> Ended:
        """Queue a wait, resolve any deadlock that it creates, and return its status."""
        self.registry.queue(wait)
        self.times.watch(wait)
        if self.registry.is_awaited(wait.owner):
            self._asked = wait
            self._resolve_deadlocks(wait.owner)
            self._asked = None
        return self.request_status(wait.lease.session, wait.request)

    def request_status(self, session: int, request: int) -> Ended:
        """Return the current status of a request, or its final outcome if that is still known."""
        match self.registry.request(session, request):
            case LockHold(token=token):
                return LockOutcome.GRANTED, token, None
            case Wait():
                return LockOutcome.WAITING, 0, None
        tenant = self.registry.tenants.get(session)
        ended = None if tenant is None else tenant.ended.get(request)
        return ended or (LockOutcome.UNKNOWN, 0, None)

    def _resolve_deadlocks(self, owner: Owner) -> None:
        """Abort waits until `owner` is no longer deadlocked.

        Any new deadlock involves the owner of the newest wait, so no other owner needs checking.
        """
        waits = self.registry.waits
        victims = 0
        while owner in waits and (circle := find_cycle(owner, waits)):
            if victims >= VICTIMS_MAX:
                own = next(at for at, link in enumerate(circle) if link.wait.owner == owner)
                circle = circle[own:] + circle[:own]
            victims += 1
            self._abort_victim(circle)

    def _abort_victim(self, circle: list[CycleLink]) -> None:
        """Resolve a deadlock by aborting the first waiting request in the cycle."""
        victim, cycle = circle[0].wait, cycle_report(circle)
        lock = victim.lock
        self.record_deadlock(lock, victim.request, cycle)
        self.leave(lock, victim.owner, OwnerEvent.DEADLOCK, cycle)
        self.advance(lock)

    def record_upgrade_deadlock(self, hold: LockHold, other: LockHold, request: int) -> Cycle:
        """Record and return the deadlock cycle of two shared holders that both want to upgrade."""
        lock = hold.lock
        cycle = tuple(member_of(each, Mode.EXCLUSIVE, each.token) for each in (hold, other))
        self.record_deadlock(lock, request, cycle)
        self.remember(hold.lease.session, request, (LockOutcome.DEADLOCK, 0, cycle))
        return cycle

    def record_deadlock(self, lock: LockEntry, request: int, cycle: Cycle) -> None:
        """Record a deadlock and the request that is aborted to resolve it."""
        self.tally.deadlocks += 1
        view = DeadlockRecord(
            self.context.now_ms, lock.domain.vhost, cycle[0].session, request, cycle
        )
        self.deadlocks = [*self.deadlocks, view][-DEADLOCKS_MAX:]

    # --- ending holds and waits -----------------------------------------------------------

    def leave(
        self,
        lock: LockEntry,
        owner: Owner,
        event: OwnerEvent,
        cycle: Cycle | None = None,
    ) -> None:
        """Apply an event that ends an owner's wait or hold. The caller must then call `advance`."""
        move = MOVES[lock.state_of(owner), event]
        outcome = move.outcome
        wait, hold = lock.wait_of(owner), lock.hold_of(owner)
        if wait is not None and move.to not in WAITING:
            assert outcome is not None
            self._end(wait)
            self.tally.lost += event is OwnerEvent.LOSE
            self.remember(owner[0], wait.request, (outcome, 0, cycle))
            if event in _NOTIFIED_EVENTS and wait is not self._asked:
                self._notify(LockNotification(owner[0], wait.request, outcome, 0, cycle))
        if hold is not None and move.to not in HOLDING:
            self.registry.release(hold)
            if event in _REVOKING_EVENTS:
                assert outcome is not None
                self.tally.lost += event is OwnerEvent.LOSE
                self.tally.broken += event is OwnerEvent.BREAK
                self.remember(owner[0], hold.request, (outcome, hold.token, None))
                told = LockNotification(owner[0], hold.request, outcome, hold.token, None)
                self._notify(told)
            if event is OwnerEvent.LOSE and self.context.rules.remembers_lapsed_locks:
                self.lapses.add(hold)
            if event is OwnerEvent.LOSE and hold.delay_ms > 0:
                self._delay(lock, self.context.now_ms + hold.delay_ms)
        assert lock.state_of(owner) is move.to

    def remember(self, session: int, request: int, ended: Ended) -> None:
        """Remember a request's outcome so that the client can query it later.

        Nothing is remembered for a session that has ended, because its client won't query.
        """
        tenant = self.registry.tenant(session)
        if tenant.over:
            return
        tenant.ended[request] = ended
        if len(tenant.ended) > ENDED_MAX:
            del tenant.ended[next(iter(tenant.ended))]

    def _end(self, wait: Wait) -> None:
        self.registry.unqueue(wait)
        self.times.unwatch(wait)
        self.tally.waits.add(self.context.now_ms - wait.since_ms)

    def _delay(self, lock: LockEntry, free_at_ms: int) -> None:
        if free_at_ms > lock.free_at_ms:
            lock.free_at_ms = free_at_ms
            self.times.delay(lock)

    def _notify(self, told: LockNotification) -> None:
        if not self.registry.tenant(told.session).over:
            self.context.effects.append(told)
