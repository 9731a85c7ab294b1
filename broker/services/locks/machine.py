"""The replicated state machine for one shard's locks: holders, wait queues and leases.

    free --acquire--> held --release or lease expiry--> optional delay --> free
                       |                                                    ^
                       +--> others wait; the first waiter is granted next --+

Locks are fair: requests are granted in arrival order, so a request waits behind existing waiters
even if the lock could admit it. Only an upgrade of a shared hold goes to the front. `transitions`
has the state table for an owner, and `deadlocks` detects cycles.

A session holds locks under leases. If the client doesn't renew a lease, the shard's leader expires
it (`LeaseExpire`). Ending a session doesn't release its locks, because the client may not know yet
that the session has ended.
"""

from collections.abc import Iterator
from functools import partial
from typing import Any

import msgspec

from broker.core.shard.contract import Answer, Apply, Context, Machine, MachineState, Refusal
from broker.errors import Code
from broker.services.locks.checkpoint import LocksState, domains_of, registry_from, tenants_of
from broker.services.locks.grants import LockGrants
from broker.services.locks.lapses import Lapses, LockKey
from broker.services.locks.lock import (
    DeadlockRecord,
    Ended,
    LockEntry,
    LockSession,
    SessionLease,
    Wait,
)
from broker.services.locks.metrics import LockCounts
from broker.services.locks.registry import LockRegistry
from broker.services.locks.requests import acquire, break_lock, cancel, convert, release
from broker.services.locks.transitions import OwnerEvent
from broker.wire import commands as c
from broker.wire.base import Command

DUE_MAX = 10_000
"""Maximum number of expired waits and lock delays that are processed per log entry."""

_decoder = msgspec.msgpack.Decoder(LocksState)


class LockMachine(Machine):
    """The state machine that applies the lock commands in one shard's log."""

    for_clients = (
        *(c.LockAcquire, c.LockRelease, c.LockConvert, c.LockCancel),
        *(c.LeaseOpen, c.LeaseClose),
    )

    def __init__(self, context: Context) -> None:
        self._context = context
        self._grants = grants = LockGrants(context)
        self._operations: dict[type[Command], Apply] = {
            c.LockAcquire: partial(acquire, grants),
            c.LockRelease: partial(release, grants),
            c.LockConvert: partial(convert, grants),
            c.LockCancel: partial(cancel, grants),
            c.LockBreak: partial(break_lock, grants),
            c.LeaseOpen: self._open,
            c.LeaseClose: self._close,
        }

    def commands(self) -> dict[type[Command], Apply]:
        return {**dict.fromkeys(self._operations, self._execute), c.LeaseExpire: self._expire}

    def __len__(self) -> int:
        """Return the number of locks that are held, waited for or delayed."""
        return self._grants.registry.locks

    # --- views ----------------------------------------------------------------------------

    @property
    def registry(self) -> LockRegistry:
        """The current state of all locks. Callers must not modify it."""
        return self._grants.registry

    def leases(self) -> Iterator[SessionLease]:
        """Yield all leases in the order in which they were opened.

        The caller must finish iterating before the next log entry is applied.
        """
        for tenant in self._grants.registry.tenants.values():
            yield from tenant.leases.values()

    def lease(self, session: int, lease: int) -> SessionLease | None:
        """Return a lease, or None if it doesn't exist. Callers must not modify it."""
        return self._grants.registry.lease(session, lease)

    def is_uncontested(self, key: LockKey, token: int) -> bool:
        """Return whether a grant is still held, or has lapsed without any later grant."""
        lock = self._grants.registry.lock(*key)
        is_held = lock is not None and any(hold.token == token for hold in lock.holds())
        return is_held or self._grants.lapses.has(key, token)

    def request(self, session: int, request: int) -> Ended:
        """Return (outcome, token, cycle) for a request that had to wait.

        The outcome is GRANTED while the lock is held, WAITING, the request's final outcome, or
        UNKNOWN.
        """
        return self._grants.request_status(session, request)

    def deadlocks(self) -> list[DeadlockRecord]:
        """Return the last 100 deadlocks, oldest first."""
        return list(self._grants.deadlocks)

    def due_ms(self) -> int | None:
        """Return the Unix time in ms at which the next wait or delay times out, or None."""
        return self._grants.times.next_ms

    def take_counts(self) -> LockCounts:
        """Return the counters accumulated since the last call, and reset them."""
        counts, self._grants.tally = self._grants.tally, LockCounts()
        return counts

    def sizes(self) -> dict[str, int]:
        leases = sum(1 for _ in self.leases())
        return {"locks": len(self), "lock_waiters": self.registry.waiters, "lock_leases": leases}

    # --- time and sessions ----------------------------------------------------------------

    def process_timers(self) -> None:
        """End up to `DUE_MAX` expired waits and lock delays, before a log entry is applied."""
        grants, now_ms, left = self._grants, self._context.now_ms, DUE_MAX
        while left > 0 and (due := grants.times.next_ms) is not None and due <= now_ms:
            ended = grants.times.take()
            if isinstance(ended, Wait):
                lock = ended.lock
                grants.leave(lock, ended.owner, OwnerEvent.TIMEOUT)
            else:
                lock = ended
                lock.free_at_ms = 0
            grants.advance(lock)
            left -= 1

    def end_session(self, session: int) -> None:
        """Cancel the waiting lock requests of a session that has ended.

        The locks that the session holds are released only when their leases expire.
        """
        tenant = self._grants.registry.tenants.get(session)
        if tenant is None:
            return
        tenant.over = True
        tenant.ended.clear()
        left: dict[LockEntry, None] = {}
        for lease in list(tenant.leases.values()):
            self._end_waits(lease, OwnerEvent.END, left)
            if not lease.holds:
                del tenant.leases[lease.id]
        self._forget_if_unused(tenant)
        for lock in left:
            self._grants.advance(lock)

    def _expire(self, command: c.LeaseExpire) -> None:
        """Expire a lease, unless it was renewed after the leader proposed the expiry."""
        lease = self._grants.registry.lease(command.session, command.lease)
        if lease is not None and lease.renewals == command.renewals:
            self._grants.tally.expirations += 1
            self._end_lease(lease, OwnerEvent.LOSE)

    # --- commands -------------------------------------------------------------------------

    def _execute(self, command: c.LockOperation) -> Answer:
        """Execute a client's command, unless its session has ended.

        A rejected command changes nothing, except that it may renew a lease.
        """
        tenant = self._grants.registry.tenants.get(command.session)
        if tenant is not None and tenant.over:
            # the command arrived after its session ended
            return Refusal(Code.SESSION_EXPIRED, "the session has ended")
        return self._operations[type(command)](command)

    def _close(self, command: c.LeaseClose) -> None:
        lease = self._grants.registry.lease(command.session, command.lease)
        if lease is not None:
            self._end_lease(lease, OwnerEvent.CLOSE)

    def _open(self, command: c.LeaseOpen) -> Refusal | None:
        tenant = self._grants.registry.tenant(command.session)
        lease = tenant.leases.get(command.lease)
        if lease is None:
            if len(tenant.leases) >= self._context.limits.leases_per_session_max:
                self._forget_if_unused(tenant)
                text = (
                    f"the session has reached its limit of {len(tenant.leases)} "
                    "leases on this shard (leases_per_session_max): share one lease between locks"
                )
                return Refusal(Code.RESOURCE_EXHAUSTED, text)
            lease = SessionLease(command.session, command.lease, command.ttl_ms)
            tenant.leases[lease.id] = lease
        elif lease.ttl_ms != command.ttl_ms:
            text = (
                f"lease {lease.id} is already open with a TTL of {lease.ttl_ms} ms: "
                "use another lease ID for a different TTL"
            )
            return Refusal(Code.PRECONDITION_FAILED, text)
        lease.renewals += 1
        return None

    def _end_lease(self, lease: SessionLease, event: OwnerEvent) -> None:
        """End a lease together with its waits and holds.

        The waits are ended first, so that they are not granted the locks that this lease releases.
        """
        grants = self._grants
        tenant = grants.registry.tenants[lease.session]
        left: dict[LockEntry, None] = {}
        self._end_waits(lease, event, left)
        for hold in sorted(lease.holds.values(), key=lambda hold: hold.token):
            left[hold.lock] = None
            grants.leave(hold.lock, hold.owner, event)
        del tenant.leases[lease.id]
        self._forget_if_unused(tenant)
        for lock in left:
            grants.advance(lock)

    def _end_waits(
        self, lease: SessionLease, event: OwnerEvent, left: dict[LockEntry, None]
    ) -> None:
        """End all waits of a lease, adding the affected locks to `left`."""
        for _, wait in sorted(lease.waits.items()):
            left[wait.lock] = None
            self._grants.leave(wait.lock, wait.owner, event)

    def _forget_if_unused(self, tenant: LockSession) -> None:
        """Forget a session that has neither leases nor remembered requests."""
        if not tenant.leases and not tenant.ended:
            del self._grants.registry.tenants[tenant.session]

    # --- checkpoints ----------------------------------------------------------------------

    def state(self) -> LocksState:
        """Return the state to save in a checkpoint. Equivalent machines return equal states."""
        grants = self._grants
        return LocksState(
            grants.last_token,
            tenants_of(grants.registry),
            domains_of(grants.registry),
            grants.deadlocks,
            grants.lapses.state(),
        )

    def save(self) -> dict[str, Any]:
        return {"locks": self.state()}

    def load(self, saved: MachineState) -> None:
        self.restore(_decoder.decode(saved.locks))

    def restore(self, state: LocksState) -> None:
        """Restore the locks from a checkpoint. The counters are not reset."""
        self._grants.load(state.last_token, registry_from(state), state.deadlocks)
        self._grants.lapses = Lapses(state.lapses)

    def check(self) -> None:
        """Assert the invariants that hold between commands."""
        self._grants.check()
