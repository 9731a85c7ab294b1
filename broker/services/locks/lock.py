"""The data model of locks: locks, their holds and waits, and the leases that own them.

A session has leases. A lease has holds (granted requests) and waits (queued requests), each of
which refers to one lock. Every lock belongs to a domain.

All holders of a lock use the same mode. Most locks have one holder and no waiters; to save memory,
such locks allocate no containers.
"""

from collections import OrderedDict
from collections.abc import Collection, Iterable
from dataclasses import dataclass, field
from typing import NamedTuple

from broker.core.structures.sorted_ids import SortedKeys
from broker.services.locks.transitions import OwnerState
from broker.wire.locks import Cycle, LockOutcome, Mode

Owner = tuple[int, int]
"""The owner of a hold or a wait: (session, agent). The agent identifies a caller in the session."""

type Ended = tuple[LockOutcome, int, "Cycle | None"]
"""The result of a lock request: (outcome, fencing token, deadlock cycle)."""


class DeadlockRecord(NamedTuple):
    """A detected deadlock and the wait that was aborted to resolve it."""

    at_ms: int  #: timestamp of the log entry
    vhost: str
    session: int  #: the session whose wait was aborted
    request: int
    cycle: Cycle  #: starts with the aborted wait


_WAITS = {
    Mode.SHARED: OwnerState.WAITS_SHARED,
    Mode.EXCLUSIVE: OwnerState.WAITS_EXCLUSIVE,
    Mode.PERMIT: OwnerState.WAITS_PERMIT,
}
_HOLDS = {
    Mode.SHARED: OwnerState.SHARED,
    Mode.EXCLUSIVE: OwnerState.EXCLUSIVE,
    Mode.PERMIT: OwnerState.PERMIT,
}


@dataclass(slots=True, eq=False)
class SessionLease:
    """A session's lease. If the client doesn't renew it in time, its holds and waits end."""

    session: int
    id: int
    ttl_ms: int
    #: incremented whenever the client opens the lease or uses it to acquire a lock
    renewals: int = 0
    holds: dict[int, LockHold] = field(default_factory=dict)  #: keyed by request
    waits: dict[int, Wait] = field(default_factory=dict)  #: keyed by request


@dataclass(slots=True, eq=False)
class LockSession:
    """A session that uses locks: its leases and the outcomes of its recent requests."""

    session: int
    over: bool = False  #: the session has ended; its holds last until their leases expire
    leases: dict[int, SessionLease] = field(default_factory=dict)
    ended: dict[int, Ended] = field(default_factory=dict)
    """Outcomes of recently finished requests. Granted requests are omitted, except upgrades."""


@dataclass(slots=True, eq=False)
class LockHold:
    """An owner's hold on a lock, with the fencing token of the grant."""

    lock: LockEntry
    lease: SessionLease
    agent: int
    request: int  #: the request that was granted with this token
    delay_ms: int
    note: str
    token: int = 0
    count: int = 1  #: number of reentrant acquisitions

    @property
    def owner(self) -> Owner:
        return self.lease.session, self.agent

    @property
    def since_ms(self) -> int:
        """The time of the grant in milliseconds, which is encoded in the fencing token."""
        return self.token >> TOKEN_SHIFT


TOKEN_SHIFT = 10
"""Number of low bits that distinguish tokens issued in the same millisecond.

Tokens run ahead of the clock only if a millisecond has more grants than these bits can count.
"""


@dataclass(slots=True, eq=False)
class Wait:
    """A request that is waiting in a lock's queue."""

    lock: LockEntry
    lease: SessionLease
    agent: int
    mode: Mode
    request: int
    since_ms: int
    deadline_ms: int  #: 0 means no timeout
    delay_ms: int
    note: str
    hold: LockHold | None  #: the owner's shared hold, if this wait is for an upgrade
    open: bool = True  #: the wait is still in the queue

    @property
    def owner(self) -> Owner:
        return self.lease.session, self.agent


@dataclass(slots=True, eq=False)
class Domain:
    """A namespace of locks in a virtual host. All locks of a domain are on one shard."""

    vhost: str
    name: str
    locks: dict[str, LockEntry] = field(default_factory=dict)
    order: SortedKeys[str] = field(
        default_factory=SortedKeys
    )  #: the sorted lock names, for listings


@dataclass(slots=True, eq=False)
class LockEntry:
    """A lock or semaphore that is in use: its mode, its holds and its queue of waits."""

    domain: Domain
    name: str
    mode: Mode  #: the mode of the current or most recent holds
    limit: int  #: number of permits of a semaphore; 0 for an ordinary lock
    #: time until which the lock cannot be granted because a holder's lease expired; 0 for no such
    #: delay
    free_at_ms: int = 0
    #: the waits in grant order, with any upgrade first; None if there are no waits
    queue: OrderedDict[Owner, Wait] | None = None
    _held: LockHold | dict[Owner, LockHold] | None = None

    @property
    def held(self) -> int:
        """The number of holds on the lock."""
        held = self._held
        if held is None:
            return 0
        return 1 if isinstance(held, LockHold) else len(held)

    def holds(self) -> Iterable[LockHold]:
        """Return the lock's holds in the order in which they were granted."""
        held = self._held
        if held is None:
            return ()
        return (held,) if isinstance(held, LockHold) else held.values()

    def hold_of(self, owner: Owner) -> LockHold | None:
        held = self._held
        if held is None:
            return None
        if isinstance(held, LockHold):
            return held if held.agent == owner[1] and held.lease.session == owner[0] else None
        return held.get(owner)

    def waits(self) -> Collection[Wait]:
        """Return the lock's waits in the order in which they will be granted."""
        return () if self.queue is None else self.queue.values()

    def wait_of(self, owner: Owner) -> Wait | None:
        return None if self.queue is None else self.queue.get(owner)

    def state_of(self, owner: Owner) -> OwnerState:
        wait = self.wait_of(owner)
        if wait is not None:
            return _WAITS[wait.mode] if wait.hold is None else OwnerState.UPGRADES
        return OwnerState.FREE if self.hold_of(owner) is None else _HOLDS[self.mode]

    def admits(self, mode: Mode, now_ms: int) -> bool:
        """Return whether the current holders and any lock delay allow a new hold in `mode`.

        The queue of waiters is not considered.
        """
        if self.free_at_ms > now_ms:
            return False
        if self._held is None:
            return True
        match mode:
            case Mode.SHARED:
                return self.mode is Mode.SHARED
            case Mode.EXCLUSIVE:
                return False
            case Mode.PERMIT:
                return self.held < self.limit

    @property
    def next(self) -> Wait | None:
        """The first wait in the queue."""
        return None if self.queue is None else next(iter(self.queue.values()))

    @property
    def upgrading(self) -> Wait | None:
        """The request of a shared holder that is waiting to upgrade to exclusive mode, if any."""
        first = self.next
        return None if first is None or first.hold is None else first

    def add(self, hold: LockHold) -> None:
        held = self._held
        if held is None:
            self._held = hold
        elif isinstance(held, LockHold):
            self._held = {held.owner: held, hold.owner: hold}
        else:
            held[hold.owner] = hold

    def remove(self, hold: LockHold) -> None:
        held = self._held
        if held is hold:
            self._held = None
            return
        assert isinstance(held, dict)
        del held[hold.owner]
        if len(held) == 1:
            (self._held,) = held.values()
