"""Independent deadlock detector that works from the holders and waiters of one shard.

An owner can proceed if it is not waiting or if every owner that blocks it can proceed. The owners
that remain once no more can proceed are stuck permanently.
"""

from collections.abc import Iterable

from broker.wire.locks import LockHolder, LockView, LockWaiter

Owner = tuple[int, int]
"""Lock owner: (session, agent)."""


def owner_of(each: LockHolder | LockWaiter) -> Owner:
    """Return the owner behind a holder or waiter record."""
    return each.by.session, each.by.agent


def stuck(views: Iterable[LockView]) -> set[Owner]:
    """Return the owners that are deadlocked or blocked by a deadlock."""
    views = list(views)
    waiting = {owner_of(wait) for view in views for wait in view.waiters}
    while True:
        free = {
            owner
            for owner in waiting
            if all(_can_proceed(view, owner, waiting) for view in views if _waits(view, owner))
        }
        if not free:
            return waiting
        waiting -= free


def _waits(view: LockView, owner: Owner) -> bool:
    return any(owner_of(wait) == owner for wait in view.waiters)


def _can_proceed(view: LockView, owner: Owner, waiting: set[Owner]) -> bool:
    """Return whether `owner` gets the lock, assuming that all owners not in `waiting` proceed."""
    holders = [owner_of(hold) for hold in view.holders if owner_of(hold) != owner]
    ahead: list[tuple[Owner, str]] = []
    mode = ""
    for wait in view.waiters:
        if owner_of(wait) == owner:
            mode = wait.mode
            break
        ahead.append((owner_of(wait), wait.mode))
    if mode == "permit":
        # An earlier waiter takes a permit even if it is stuck on another lock.
        return (
            sum(other in waiting for other in [*holders, *(each for each, _ in ahead)]) < view.limit
        )
    if mode == "shared":
        holders = holders if view.mode != "shared" else []
        ahead = [each for each in ahead if each[1] != "shared"]
    return not any(other in waiting for other in [*holders, *(each for each, _ in ahead)])
