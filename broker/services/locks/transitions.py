"""The state table for an owner's relationship to a lock: (state, event) -> (state, outcome).

The table is the complete specification. The code looks up every transition in it, a test covers
every entry, and `test_drawing` generates the manual's table from it. Combinations that are not in
the table cannot occur.

The lock's state determines which event a request becomes:

- `ACQUIRE`: the lock can be granted now, or the owner already holds it or waits for it.
- `AWAIT`: the lock cannot be granted now, and the owner waits.
- `TRY`: the lock cannot be granted now, and the owner doesn't wait.

Using one name as both a semaphore and an ordinary lock is rejected before the table is consulted.
"""

from enum import IntEnum
from typing import NamedTuple

from broker.wire.locks import LockOutcome


class OwnerState(IntEnum):
    """An owner's state in relation to one lock, such as holding it or waiting for it."""

    FREE = 0  #: the owner neither holds the lock nor waits for it
    WAITS_SHARED = 1
    WAITS_EXCLUSIVE = 2
    WAITS_PERMIT = 3
    SHARED = 4
    EXCLUSIVE = 5
    PERMIT = 6
    UPGRADES = 7  #: the owner has a shared hold and is waiting to make it exclusive


class OwnerEvent(IntEnum):
    """An event that affects an owner's state with respect to one lock."""

    ACQUIRE_SHARED = 0
    ACQUIRE_EXCLUSIVE = 1
    ACQUIRE_PERMIT = 2
    AWAIT_SHARED = 3
    AWAIT_EXCLUSIVE = 4
    AWAIT_PERMIT = 5
    TRY = 6  #: a nonblocking acquire or upgrade that cannot succeed now
    UPGRADE = 7
    AWAIT_UPGRADE = 8
    MEET = 9  #: an upgrade while another holder is waiting to upgrade, which is a deadlock
    DOWNGRADE = 10
    RELEASE = 11  #: releases the last acquisition
    RELEASE_ONE = 12  #: releases one of several reentrant acquisitions
    CANCEL = 13  #: the client cancels the wait
    GRANT = 14  #: the wait is first in the queue and the lock is available
    TIMEOUT = 15
    DEADLOCK = 16  #: the owner's wait is aborted to resolve a deadlock
    LOSE = 17  #: the lease expired
    CLOSE = 18  #: the client closed the lease
    END = 19  #: the session has ended; holds last until their leases expire
    BREAK = 20  #: an operator force-releases the lock


class Transition(NamedTuple):
    """The state after an event, and the outcome of the affected request."""

    to: OwnerState
    outcome: LockOutcome | None = None  #: None if the client is not notified
    refusal: str = ""  #: the reason for a rejection, worded to follow the lock's name


HOLDING = (OwnerState.SHARED, OwnerState.EXCLUSIVE, OwnerState.PERMIT, OwnerState.UPGRADES)
WAITING = (
    OwnerState.WAITS_SHARED,
    OwnerState.WAITS_EXCLUSIVE,
    OwnerState.WAITS_PERMIT,
    OwnerState.UPGRADES,
)

_QUEUED = (OwnerState.WAITS_SHARED, OwnerState.WAITS_EXCLUSIVE, OwnerState.WAITS_PERMIT)
_HELD = (OwnerState.SHARED, OwnerState.EXCLUSIVE, OwnerState.PERMIT)

_ALREADY = "has already been requested by this owner: wait for that request or cancel it"
_NOT_YOURS = "is not held by this owner"
_AWAITED = "has not been granted yet: cancel the request instead"
_HOLDS_SHARED = "is already held by this owner in shared mode: upgrade it instead"
_UPGRADING = "already has a pending upgrade by this owner: wait for the upgrade or cancel it"
_SEMAPHORE = "is a semaphore, so it cannot be upgraded or downgraded"


def _moves() -> dict[tuple[OwnerState, OwnerEvent], Transition]:
    s, e, out = OwnerState, OwnerEvent, LockOutcome
    moves: dict[tuple[OwnerState, OwnerEvent], Transition] = {}

    def put(
        states: tuple[OwnerState, ...], event: OwnerEvent, move: Transition | None = None
    ) -> None:
        for state in states:
            moves[state, event] = move or Transition(state, out.GRANTED)

    def refuse(states: tuple[OwnerState, ...], event: OwnerEvent, text: str) -> None:
        for state in states:
            moves[state, event] = Transition(state, refusal=text)

    # The owner requests a lock that it neither holds nor waits for.
    for held, waits, acquire, wait in (
        (s.SHARED, s.WAITS_SHARED, e.ACQUIRE_SHARED, e.AWAIT_SHARED),
        (s.EXCLUSIVE, s.WAITS_EXCLUSIVE, e.ACQUIRE_EXCLUSIVE, e.AWAIT_EXCLUSIVE),
        (s.PERMIT, s.WAITS_PERMIT, e.ACQUIRE_PERMIT, e.AWAIT_PERMIT),
    ):
        put((s.FREE,), acquire, Transition(held, out.GRANTED))
        put((s.FREE,), wait, Transition(waits, out.WAITING))
        put((waits,), e.GRANT, Transition(held, out.GRANTED))
        asked_alike = (waits,) if held is s.PERMIT else (s.WAITS_SHARED, s.WAITS_EXCLUSIVE)
        refuse(asked_alike, acquire, _ALREADY)
    put((s.FREE,), e.TRY, Transition(s.FREE, out.BUSY))

    # The owner acquires a lock that it already holds.
    put((s.SHARED, s.EXCLUSIVE, s.UPGRADES), e.ACQUIRE_SHARED)
    put((s.EXCLUSIVE,), e.ACQUIRE_EXCLUSIVE)
    put((s.PERMIT,), e.ACQUIRE_PERMIT)
    refuse((s.SHARED,), e.ACQUIRE_EXCLUSIVE, _HOLDS_SHARED)
    refuse((s.UPGRADES,), e.ACQUIRE_EXCLUSIVE, _UPGRADING)

    # The owner upgrades or downgrades its hold.
    put((s.SHARED, s.EXCLUSIVE), e.UPGRADE, Transition(s.EXCLUSIVE, out.GRANTED))
    put((s.SHARED,), e.AWAIT_UPGRADE, Transition(s.UPGRADES, out.WAITING))
    put((s.SHARED,), e.TRY, Transition(s.SHARED, out.BUSY))
    put((s.SHARED,), e.MEET, Transition(s.SHARED, out.DEADLOCK))
    put((s.UPGRADES,), e.GRANT, Transition(s.EXCLUSIVE, out.GRANTED))
    put((s.SHARED, s.EXCLUSIVE), e.DOWNGRADE, Transition(s.SHARED, out.GRANTED))
    refuse((s.UPGRADES,), e.UPGRADE, _UPGRADING)
    refuse((s.UPGRADES,), e.DOWNGRADE, _UPGRADING)
    refuse((s.PERMIT,), e.UPGRADE, _SEMAPHORE)
    refuse((s.PERMIT,), e.DOWNGRADE, _SEMAPHORE)

    # The owner releases its hold.
    put(_HELD, e.RELEASE, Transition(s.FREE))
    put((s.UPGRADES,), e.RELEASE, Transition(s.FREE, out.CANCELLED))
    for state in HOLDING:
        put((state,), e.RELEASE_ONE, Transition(state))
    for event in (e.UPGRADE, e.DOWNGRADE, e.RELEASE):
        refuse((s.FREE,), event, _NOT_YOURS)
        refuse(_QUEUED, event, _AWAITED)

    # The wait ends, but an existing hold is kept.
    for event, outcome in (
        (e.CANCEL, out.CANCELLED),
        (e.TIMEOUT, out.TIMEOUT),
        (e.DEADLOCK, out.DEADLOCK),
        (e.END, out.CANCELLED),
    ):
        put(_QUEUED, event, Transition(s.FREE, outcome))
        put((s.UPGRADES,), event, Transition(s.SHARED, outcome))

    # The wait and the hold both end.
    put((*_QUEUED, *HOLDING), e.LOSE, Transition(s.FREE, out.LOST))
    put((*_QUEUED, s.UPGRADES), e.CLOSE, Transition(s.FREE, out.LOST))
    put(_HELD, e.CLOSE, Transition(s.FREE))
    put(HOLDING, e.BREAK, Transition(s.FREE, out.BROKEN))
    return moves


MOVES = _moves()
