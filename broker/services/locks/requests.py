"""Executes lock commands: acquire, convert, release, cancel and break."""

from broker.core.shard.contract import Refusal
from broker.errors import Code
from broker.services.locks.grants import LockGrants
from broker.services.locks.lock import (
    Ended,
    LockEntry,
    LockHold,
    SessionLease,
    Wait,
)
from broker.services.locks.transitions import MOVES, WAITING, OwnerEvent, OwnerState, Transition
from broker.wire.commands import LockAcquire, LockBreak, LockCancel, LockConvert, LockRelease
from broker.wire.locks import Cycle, LockOutcome, Mode

_ACQUIRE = (OwnerEvent.ACQUIRE_SHARED, OwnerEvent.ACQUIRE_EXCLUSIVE, OwnerEvent.ACQUIRE_PERMIT)
_AWAIT = (OwnerEvent.AWAIT_SHARED, OwnerEvent.AWAIT_EXCLUSIVE, OwnerEvent.AWAIT_PERMIT)
"""The events for an acquire request, indexed by mode."""
DURATION_MS_MAX = 1 << 52
"""Maximum wait timeout or lock delay in ms. Longer values are clamped to avoid 64-bit overflow."""
_MODES = {int(mode): mode for mode in Mode}

type Answer = tuple[int, int, int, Cycle | None]


def acquire(grants: LockGrants, command: LockAcquire) -> Answer | Refusal:
    registry, request = grants.registry, command.seq
    lease = registry.lease(command.session, command.lease)
    if lease is None:
        text = f"lease {command.lease} has ended or does not exist: open a new lease"
        return Refusal(Code.NOT_FOUND, text)
    lease.renewals += 1
    if ended := registry.tenants[command.session].ended.get(request):
        return _answer(ended, 0)  # the cancel arrived before the request
    mode = _MODES.get(command.mode)
    if mode is None or (mode is Mode.PERMIT) != (command.limit > 0):
        text = f"invalid lock mode {command.mode} with limit {command.limit}"
        return Refusal(Code.INVALID_ARGUMENT, text)
    lock = registry.lock(command.vhost, command.domain, command.name)
    if lock is not None and lock.limit != command.limit and (lock.held or lock.queue):
        return _kind_mismatch(lock)
    owner = (command.session, command.agent)
    state, event = OwnerState.FREE, _ACQUIRE[mode]
    if lock is not None:
        state = lock.state_of(owner)
        free = lock.queue is None and lock.admits(mode, grants.context.now_ms)
        if state is OwnerState.FREE and not free:
            event = _AWAIT[mode] if command.wait_ms else OwnerEvent.TRY
    move, delay_ms = MOVES[state, event], min(command.delay_ms, DURATION_MS_MAX)
    if move.refusal:
        return _refused(command.name, move)
    if move.outcome is LockOutcome.BUSY:
        return _answer((move.outcome, 0, None), 0)
    if lock is not None and (hold := lock.hold_of(owner)) is not None:
        return _reacquire(hold, lease)
    if refusal := _limit_rejection(grants, move):
        return refusal
    if lock is None:
        lock = registry.create_lock(
            command.vhost, command.domain, command.name, mode, command.limit
        )
    lock.limit = command.limit
    if move.outcome is LockOutcome.GRANTED:
        hold = LockHold(lock, lease, command.agent, request, delay_ms, command.note)
        return _answer((move.outcome, grants.grant_hold(hold, mode).token, None), 1)
    ended = grants.wait(_wait(grants, command, lock, lease, mode, delay_ms, command.note))
    return _answer(ended, int(ended[0] is LockOutcome.GRANTED))


def _reacquire(hold: LockHold, lease: SessionLease) -> Answer | Refusal:
    """Handle a reentrant acquire by incrementing the hold's count."""
    if hold.lease is not lease:
        # Otherwise the hold would end with the first lease while the caller relies on the second.
        text = (
            f"{hold.lock.name!r} is already held by this owner under lease {hold.lease.id}: "
            "use that lease"
        )
        return Refusal(Code.PRECONDITION_FAILED, text)
    hold.count += 1
    return _answer((LockOutcome.GRANTED, hold.token, None), hold.count)


def convert(grants: LockGrants, command: LockConvert) -> Answer | Refusal:
    if command.mode not in (Mode.EXCLUSIVE, Mode.SHARED):
        text = (
            f"cannot convert a lock to mode {command.mode}; "
            "valid modes are 0 (shared) and 1 (exclusive)"
        )
        return Refusal(Code.INVALID_ARGUMENT, text)
    lock = grants.registry.lock(command.vhost, command.domain, command.name)
    event = OwnerEvent.UPGRADE if command.mode == Mode.EXCLUSIVE else OwnerEvent.DOWNGRADE
    hold = None if lock is None else lock.hold_of((command.session, command.agent))
    if lock is None or hold is None:
        return _not_holder(command, lock, event)
    if ended := grants.registry.tenants[command.session].ended.get(command.seq):
        return _answer(ended, hold.count)  # the cancel arrived before the request
    state = lock.state_of(hold.owner)
    if state is OwnerState.SHARED and event is OwnerEvent.UPGRADE:
        event = _upgrade_event(grants, lock, command.wait_ms)
    move = MOVES[state, event]
    if move.refusal:
        return _refused(command.name, move)
    match move.outcome:
        case LockOutcome.DEADLOCK:
            other = lock.upgrading
            assert other is not None and other.hold is not None
            cycle = grants.record_upgrade_deadlock(hold, other.hold, command.seq)
            return _answer((move.outcome, 0, cycle), hold.count)
        case LockOutcome.BUSY:
            return _answer((move.outcome, 0, None), hold.count)
        case LockOutcome.WAITING:
            if refusal := _limit_rejection(grants, move):
                return refusal
            of, delay_ms, note = hold.lease, hold.delay_ms, hold.note
            wait = _wait(grants, command, lock, of, Mode.EXCLUSIVE, delay_ms, note, hold)
            return _answer(grants.wait(wait), hold.count)
    if move.to is not state:
        if move.to is OwnerState.EXCLUSIVE:
            grants.upgrade(hold, command.seq)
        else:
            lock.mode = Mode.SHARED
            grants.advance(lock)
    assert lock.state_of(hold.owner) is move.to
    return _answer((LockOutcome.GRANTED, hold.token, None), hold.count)


def _upgrade_event(grants: LockGrants, lock: LockEntry, wait_ms: int) -> OwnerEvent:
    if lock.upgrading is not None:
        return OwnerEvent.MEET
    if lock.held == 1 and lock.free_at_ms <= grants.context.now_ms:
        return OwnerEvent.UPGRADE
    return OwnerEvent.AWAIT_UPGRADE if wait_ms else OwnerEvent.TRY


def release(grants: LockGrants, command: LockRelease) -> tuple[int, int] | Refusal:
    lock = grants.registry.lock(command.vhost, command.domain, command.name)
    hold = None if lock is None else lock.hold_of((command.session, command.agent))
    if lock is None or hold is None:
        return _not_holder(command, lock, OwnerEvent.RELEASE)
    if command.token not in (0, hold.token):
        text = f"{lock.name!r} is held by this owner with token {hold.token}, not {command.token}"
        return Refusal(Code.PRECONDITION_FAILED, text)
    mode = lock.mode
    if hold.count > 1:
        hold.count -= 1
        assert MOVES[lock.state_of(hold.owner), OwnerEvent.RELEASE_ONE]
        return hold.count, int(mode)
    grants.leave(lock, hold.owner, OwnerEvent.RELEASE)
    grants.advance(lock)
    return 0, int(mode)


def cancel(grants: LockGrants, command: LockCancel) -> Answer:
    session, request = command.session, command.request
    found = grants.registry.request(session, request)
    match found:
        case Wait(hold=hold):
            grants.leave(found.lock, found.owner, OwnerEvent.CANCEL)
            grants.advance(found.lock)
            if hold is None:
                return _answer((LockOutcome.CANCELLED, 0, None), 0)
            return _answer((LockOutcome.CANCELLED, hold.token, None), hold.count)
        case LockHold():
            return _answer((LockOutcome.GRANTED, found.token, None), found.count)
    ended = grants.request_status(session, request)
    if ended[0] is LockOutcome.UNKNOWN:
        # The request may still arrive, and would then wait although its client has given up.
        grants.remember(session, request, (LockOutcome.CANCELLED, 0, None))
    return _answer(ended, 0)


def break_lock(grants: LockGrants, command: LockBreak) -> int:
    lock = grants.registry.lock(command.vhost, command.domain, command.name)
    if lock is None:
        return 0
    broken = [hold for hold in lock.holds() if command.token in (0, hold.token)]
    for hold in broken:
        grants.leave(lock, hold.owner, OwnerEvent.BREAK)
    if not command.token:
        lock.free_at_ms = 0
    grants.advance(lock)
    return len(broken)


def _wait(
    grants: LockGrants,
    command: LockAcquire | LockConvert,
    lock: LockEntry,
    lease: SessionLease,
    mode: Mode,
    delay_ms: int,
    note: str,
    hold: LockHold | None = None,
) -> Wait:
    now_ms, wait_ms = grants.context.now_ms, command.wait_ms
    deadline_ms = now_ms + min(wait_ms, DURATION_MS_MAX) if wait_ms >= 0 else 0
    return Wait(
        lock, lease, command.agent, mode, command.seq, now_ms, deadline_ms, delay_ms, note, hold
    )


def _answer(ended: Ended, count: int) -> Answer:
    outcome, token, cycle = ended
    return int(outcome), token, count, cycle


def _refused(name: str, move: Transition) -> Refusal:
    return Refusal(Code.PRECONDITION_FAILED, f"{name!r} {move.refusal}")


def _not_holder(
    command: LockConvert | LockRelease, lock: LockEntry | None, event: OwnerEvent
) -> Refusal:
    """Return the rejection for an owner that doesn't hold the lock, naming the actual holder."""
    owner = (command.session, command.agent)
    state = OwnerState.FREE if lock is None else lock.state_of(owner)
    refusal = _refused(command.name, MOVES[state, event])
    holds = [] if lock is None else list(lock.holds())
    if not holds:
        return refusal._replace(text=f"{command.name!r} is not held by any owner")
    first = holds[0]
    who = f"held by session {first.lease.session}, agent {first.agent}, with token {first.token}"
    others = f", and {len(holds) - 1} more" if len(holds) > 1 else ""
    return refusal._replace(text=f"{refusal.text} ({who}{others})")


def _kind_mismatch(lock: LockEntry) -> Refusal:
    if lock.limit:
        text = (
            f"{lock.name!r} is in use as a semaphore with a limit of {lock.limit}; "
            "its type and limit cannot change while it has holders or waiters"
        )
    else:
        text = (
            f"{lock.name!r} "
            "is in use as a lock and cannot be used as a semaphore while it has holders or waiters"
        )
    return Refusal(Code.PRECONDITION_FAILED, text)


def _limit_rejection(grants: LockGrants, move: Transition) -> Refusal | None:
    """Return a rejection if the shard is at its limit of locks or waiters, otherwise None."""
    registry = grants.registry
    if move.to in WAITING and registry.waiters >= grants.context.limits.lock_waiters_per_shard_max:
        text = (
            f"the shard has reached its limit of {registry.waiters} waiting lock requests "
            "(lock_waiters_per_shard_max): try again later"
        )
        return Refusal(Code.RESOURCE_EXHAUSTED, text)
    used = max(registry.locks, registry.holds + registry.waiters)
    if used >= grants.context.limits.locks_per_shard_max:
        text = (
            f"the shard has reached its limit of {used} locks (locks_per_shard_max): "
            "release some locks, or try again later"
        )
        return Refusal(Code.RESOURCE_EXHAUSTED, text)
    return None
