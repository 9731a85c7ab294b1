"""Builds lock errors whose messages state what is still held and what to do next."""

from collections.abc import Iterable

from broker.client.locks.calls import Convert, LockCall
from broker.errors import Deadlock, LockError, LockLost, LockTimeout, NotHolder, RaftMQError
from broker.wire.locks import LockOutcome, Mode
from broker.wire.secret_locks import masked_name
lazy from broker.client.locks.calls import HeldLock, Key
lazy from broker.wire.locks import LockView

type Participant = tuple[int, int, str, str, int, int]
"""A member of a deadlock cycle, as (session, agent, domain, name, mode, token). See `Deadlock`."""

CYCLE_SHOWN_MAX = 12
"""Maximum number of deadlock participants named in an error message.

`Deadlock.cycle` lists all the participants that the cluster reported.
"""

LEASE_EXPIRED = (
    "its lease expired before a renewal reached the cluster, so another client may now hold it"
)
BROKEN = "an operator released it"
FORGOTTEN = "the cluster no longer has a record of it"
CLOSED = "the client was closed, which released the lock"
INHERITED = "it was acquired by the parent process before the fork"
_LATE = "its lease was not renewed in time, so another client may hold it now or acquire it soon"
_REASONS = {LockOutcome.LOST: LEASE_EXPIRED, LockOutcome.BROKEN: BROKEN}


def loss_reason(outcome: int) -> str:
    """Return the text that explains why a lock was lost, given its `LockOutcome`."""
    return _REASONS.get(LockOutcome(outcome), FORGOTTEN)


def session_ended_reason(error: RaftMQError) -> str:
    """Return the explanation for locks that were lost because the session ended."""
    return f"the client's session has ended ({error}); create a new client"


def describe_lock(domain: str, name: str) -> str:
    """Format a lock's name and domain for an error message."""
    name = masked_name(domain, name)
    return f"lock {name!r} in domain {domain!r}" if domain else f"lock {name!r}"


def overdue_reason(ttl_ms: int) -> str:
    """Return the explanation for a lock that may be lost because its renewal is overdue."""
    return f"{_LATE} (ttl {ttl_ms / 1000:g} s)"


def lost(hold: HeldLock, reason: str | None = None) -> LockError:
    """Return the error for a lock that was lost or may have been lost.

    `reason` overrides the reason that is recorded in `hold`.
    """
    domain, name, _ = hold.key
    if hold.inherited:
        text = (
            f"{describe_lock(domain, name)} is not held by this process: {INHERITED}. Acquire it "
            "in this process"
        )
        return NotHolder(text, name=name, domain=domain)
    if reason is None:
        reason = hold.lost or overdue_reason(hold.lease.ttl_ms)
    text = (
        f"{describe_lock(domain, name)} with token {hold.token} was lost: {reason}"
        if hold.lost
        else f"{describe_lock(domain, name)} with token {hold.token} may be lost: {reason}"
    )
    text += ". Stop the work that the lock protects. To continue, release and reacquire the lock"
    error = LockLost(text, name=name, domain=domain, token=hold.token)
    error._is_broken = hold.lost is BROKEN
    return error


def not_holder_error(key: Key) -> NotHolder:
    """Return the error for a caller that does not hold the lock."""
    domain, name, agent = key
    return NotHolder(
        f"{describe_lock(domain, name)} is not held by this thread or task (owner {agent}). "
        "Use the same lock object, in the same thread or task, that acquired the lock. To share a "
        "lock between threads or tasks, create it with owner=",
        name=name,
        domain=domain,
    )


def with_holders(error: NotHolder, view: LockView | None) -> NotHolder:
    """Return a copy of `error` that also names the current holders, taken from `view`."""
    return NotHolder(f"{error}. Currently {_holders(view)}", name=error.name, domain=error.domain)


def _holders(view: LockView | None) -> str:
    if view is None or not view.holders:
        return "it has no holder"
    first = view.holders[0]
    others = f", and by {view.held - 1} more" if view.held > 1 else ""
    return (
        f"it is held ({view.mode}) by session {first.by.session} agent {first.by.agent}, with "
        f"token {first.token}{others}"
    )


def busy_error(request: LockCall) -> LockTimeout:
    """Return the error for a non-blocking request that found the lock busy."""
    domain, name, _ = request.key
    text = (
        f"{describe_lock(domain, name)} is busy: other clients hold it or are waiting for it. "
        f"{_describe_remaining_hold(request)}"
    )
    return _contended_error(text, domain, name)


def lock_timeout_error(request: LockCall, wait: float | None, *, unanswered: bool) -> LockTimeout:
    """Return the error for a request that was not granted in time.

    If the cluster grants it later, the client rolls the grant back.

    Args:
        request: The request that timed out.
        wait: Seconds waited, or None if unknown.
        unanswered: True if the cluster never responded.
    """
    domain, name, _ = request.key
    within = "in time" if wait is None else f"within {wait:g} s"
    if unanswered:
        text = (
            f"the cluster did not confirm {within} whether {describe_lock(domain, name)} was "
            f"{_requested_action(request)}. "
            f"{_describe_remaining_hold(request)}{_describe_late_grant(request)}. Run `raftmq "
            "status` to check that a majority of the nodes is running, then try again"
        )
        return LockTimeout(text, name=name, domain=domain)
    text = (
        f"{describe_lock(domain, name)} was not {_requested_action(request)} {within}: "
        f"other clients hold it or are waiting for it. {_describe_remaining_hold(request)}"
    )
    return _contended_error(text, domain, name)


def _requested_action(request: LockCall) -> str:
    if not isinstance(request, Convert):
        return "granted"
    return "upgraded" if request.mode is Mode.EXCLUSIVE else "downgraded"


def _describe_remaining_hold(request: LockCall) -> str:
    """Describe what the owner still holds after the request failed."""
    if not isinstance(request, Convert):
        return "The lock is not held"
    return f"The lock is still held in {request.hold.mode.name.lower()} mode"


def _describe_late_grant(request: LockCall) -> str:
    """Describe what happens if the cluster grants the request after the timeout."""
    if not isinstance(request, Convert):
        return "; if it is granted later, the client releases it immediately"
    if request.mode is Mode.EXCLUSIVE:
        return "; if it is upgraded later, the client downgrades it immediately"
    return ", until the downgrade reaches the cluster"


def deadlock_error(key: Key, cycle: Iterable[Participant] | None, session: int) -> Deadlock:
    """Return the error for a request that would deadlock. `session` is this client's id."""
    domain, name, _ = key
    around: list[Participant] = list(cycle or ())
    lines = []
    for at, one in enumerate(around[:CYCLE_SHOWN_MAX]):
        of = around[(at + 1) % len(around)]
        mode = Mode(one[4]).name.lower()
        by = f"which {_owner(of, session)} " + (
            f"holds with token {of[5]}" if of[5] else "requested earlier"
        )
        lines.append(
            f"{_owner(one, session)} waits for {describe_lock(one[2], one[3])} ({mode}), {by}"
        )
    text = f"waiting for {describe_lock(domain, name)} would deadlock"
    if lines:
        text += ": " + "; ".join(lines)
    if len(around) > CYCLE_SHOWN_MAX:
        text += f"; ... (at least {len(around)} owners in the cycle)"
    text += (
        ". The request was canceled, but this client still holds its other locks. Release "
        "them and retry. To avoid deadlocks, always acquire locks in the same order"
    )
    return Deadlock(text, name=name, domain=domain, cycle=around)


def _owner(one: Participant, session: int) -> str:
    whose = "this client's " if one[0] == session else ""
    return f"{whose}session {one[0]} agent {one[1]}"


def _contended_error(summary: str, domain: str, name: str) -> LockTimeout:
    where = f", domain={domain!r}" if domain else ""
    hint = f"To see the holders, call client.locks.show({masked_name(domain, name)!r}{where})"
    error = LockTimeout(f"{summary}. {hint}", name=name, domain=domain)
    error._summary = summary
    return error
