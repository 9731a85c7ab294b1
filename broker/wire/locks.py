"""Protocol for distributed locks: operations, responses, commands and inspection views.

Each operation is defined next to its command.

A lock is identified by (virtual host, domain, name), and all locks in a domain are on the same
shard. A lock's owner is a (session, agent) pair, where an agent is a thread or task that the client
has numbered. A wait, and the lock granted to it, are identified by the `seq` of the request.

Numeric values are part of the protocol and the storage format.
"""

from collections.abc import Mapping
from enum import IntEnum
from typing import Final, NamedTuple

import msgspec

from broker.wire.base import Answer, ClientCommand, ClientOperation, Command, Ids

REQUESTS_MAX: Final = 1_024
"""Maximum number of leases in one `RenewLeases`, and of lock requests in one `AskLocks`."""


class Mode(IntEnum):
    """How a lock is held or requested."""

    SHARED = 0  #: any number of shared holders
    EXCLUSIVE = 1  #: a single holder
    PERMIT = 2  #: one of a semaphore's limited number of permits


class LockOutcome(IntEnum):
    """The state or result of a lock request."""

    GRANTED = 0
    WAITING = 1
    BUSY = 2  #: the lock was unavailable, and the request was non-blocking
    TIMEOUT = 3
    DEADLOCK = 4  #: the wait was aborted to break a deadlock
    CANCELLED = 5
    LOST = 6  #: the holder's lease ended
    BROKEN = 7  #: an operator force-released the lock
    UNKNOWN = 8  #: the request never existed, was released, or is no longer recorded


class CycleMember(NamedTuple):
    """A participant in a deadlock, with the lock it waits for and the lock it holds.

    Each participant waits for the next, and the last waits for the first. The first participant is
    the victim, whose wait was aborted.
    """

    session: int
    agent: int
    domain: str
    name: str
    mode: int  #: requested mode
    #: token of this member's lock that blocks the previous member; 0: this member is only ahead of
    #: the previous member in the wait queue
    token: int


Cycle = tuple[CycleMember, ...]
"""The participants in a deadlock.

A very long cycle is truncated to its first members and its last member; see
`deadlocks.cycle_report`.
"""


class OnLocks(ClientOperation, frozen=True):
    """Base class for lock operations."""


class OnDomain(OnLocks, frozen=True):
    """Base class for lock operations in a single domain."""

    domain: str


class ToLocks(Command, frozen=True):
    """Base class for lock commands."""


# --- leases -------------------------------------------------------------------------------


class OpenLease(OnDomain, frozen=True, tag=50):
    """Open a lease. Reply: the domain's shard number, as used in `LockNews` and `Resync`.

    Locks acquired under the lease are lost if it is not renewed within `ttl_ms`.
    """

    lease: int  #: chosen by the client and never reused within a session
    ttl_ms: int


class LeaseOpen(ToLocks, ClientCommand, frozen=True, tag=70):
    """Open a lease, which keeps a session's locks valid for `ttl_ms` after each renewal.

    Repeating the command renews the lease.
    """

    lease: int  #: chosen by the client, for this session and shard
    ttl_ms: int


class CloseLease(OnDomain, frozen=True, tag=51):
    """Close a lease, releasing its locks and canceling its waits. Confirmed."""

    lease: int


class LeaseClose(ToLocks, ClientCommand, frozen=True, tag=71):
    """Close a lease, releasing its locks and canceling its waits."""

    lease: int


class RenewLeases(OnDomain, frozen=True, tag=52):
    """Renew leases. Reply: true, false or None for each lease.

    true     the lease is valid for its TTL, measured from when this operation was sent
    false    the lease no longer exists
    None     the outcome is not known yet, so retry
    """

    leases: Ids  #: at most `REQUESTS_MAX`


class LeaseExpire(ToLocks, frozen=True, tag=72):
    """Expire a lease that was not renewed within its TTL. Ignored if `renewals` has increased.

    The shard leader proposes this command, and there is no response. `session` is the owner of the
    lease.
    """

    session: int
    lease: int
    renewals: int


# --- locks --------------------------------------------------------------------------------


class AcquireLock(OnDomain, frozen=True, tag=53):
    """Request a lock. Reply: [outcome, token, count, cycle]; a `LockNews` follows `WAITING`.

    `CancelLock`, `AskLocks` and `LockNews` identify this request by its seq.
    """

    lease: int
    name: str
    mode: int  #: a `Mode`
    limit: int  #: number of permits for `PERMIT`, otherwise 0
    agent: int
    wait_ms: int  #: -1: wait indefinitely; 0: do not wait
    delay_ms: int = 0  #: how long the lock stays unavailable after it is lost
    note: str = ""  #: free-form text for operators


class LockAcquire(ToLocks, ClientCommand, frozen=True, tag=73):
    """Request a lock, possibly reentrantly. Returns (outcome, token, count, cycle | None)."""

    lease: int
    vhost: str
    domain: str
    name: str
    mode: int  #: a `Mode`
    limit: int  #: number of permits; 0 in other modes
    agent: int
    wait_ms: int  #: -1: wait indefinitely; 0: return BUSY instead of waiting
    delay_ms: int  #: how long the lock stays unavailable if the lease expires
    note: str  #: text for operators, and for clients that look up the current leader


class ConvertLock(OnDomain, frozen=True, tag=54):
    """Upgrade or downgrade a lock that the agent holds. Reply: as for `AcquireLock`.

    As with `AcquireLock`, the request is identified by its seq.
    """

    name: str
    agent: int
    mode: int
    wait_ms: int


class LockConvert(ToLocks, ClientCommand, frozen=True, tag=74):
    """Convert a lock between shared and exclusive mode. Returns the same as `LockAcquire`."""

    vhost: str
    domain: str
    name: str
    agent: int
    mode: int
    wait_ms: int


class ReleaseLock(OnDomain, frozen=True, tag=55):
    """Release one acquisition of a lock. Reply: [remaining acquisitions, mode].

    A `token` of 0 matches any token.
    """

    name: str
    agent: int
    token: int


class LockRelease(ToLocks, ClientCommand, frozen=True, tag=75):
    """Release one acquisition of a lock. Returns (remaining acquisitions, mode)."""

    vhost: str
    domain: str
    name: str
    agent: int
    token: int  #: 0: any


class CancelLock(OnDomain, frozen=True, tag=56):
    """Stop waiting for a lock.

    Reply: [outcome, token, count, cycle]; GRANTED if the lock had already been granted.
    """

    request: int


class LockCancel(ToLocks, ClientCommand, frozen=True, tag=76):
    """Cancel a wait. Returns the request's state or result in the format of `LockAcquire`."""

    request: int


class VerifyLock(OnDomain, frozen=True, tag=161):
    """Check whether a grant is held, or has lapsed without any later grant. Reply: a boolean."""

    name: str
    token: int


class AskLocks(OnDomain, frozen=True, tag=57):
    """Query the current state of lock requests. Reply: [outcome, token, cycle] for each request."""

    requests: Ids  #: at most `REQUESTS_MAX`


class LockNews(Answer, frozen=True, tag=12):
    """Notifies the client that a wait ended or a lock was lost."""

    shard: int
    request: int  #: seq of the `AcquireLock` or `ConvertLock`
    outcome: int  #: a `LockOutcome`
    token: int
    cycle: Cycle | None  #: set for DEADLOCK


class BreakLock(OnDomain, frozen=True, tag=58):
    """Force-release a lock. Reply: the number of holders that lost it.

    `token` selects a single holder, and 0 selects all holders.
    """

    name: str
    token: int = 0
    is_secret: bool = False  #: the audit log must not record the name


class LockBreak(ToLocks, ClientCommand, frozen=True, tag=77):
    """Force-release a lock. Returns the number of holders that lost it."""

    vhost: str
    domain: str
    name: str
    token: int  #: 0: all holders, and any lock delay is cleared


class ListLocks(OnLocks, frozen=True, tag=59):
    """List the locks that have holders or waiters. Reply: a `LockPage`."""

    domain: str | None = None  #: None: all domains
    prefix: str = ""  #: prefix of the lock name
    waited_only: bool = False
    after: tuple[str, str] | None = None  #: (domain, name) of the previous page's last lock
    limit: int = 100  #: maximum number of locks on the page


class ShowLock(OnDomain, frozen=True, tag=60):
    """Inspect a lock, with its holders and waiters. Reply: a `LockView`, or None."""

    name: str


class ListWaits(OnLocks, frozen=True, tag=61):
    """Get the wait-for graph and the most recent deadlocks. Reply: a `Waits`."""

    domain: str | None = None  #: None: all domains


# --- inspection ---------------------------------------------------------------------------

# Views are plain data, produced by a shard leader, sent to the client as msgpack and shown as JSON.
# Timestamps are Unix time in ms, from the clocks of the leaders that wrote the entries.
#
# - `ListLocks` queries each relevant shard and merges the results into a sorted `LockPage`.
# - `ShowLock` queries the domain's shard and returns a `LockView` or None.
# - `ListWaits` queries each relevant shard and merges the results into one `Waits`.


LIST: Final = "locks.list"
SHOW: Final = "locks.show"
WAITS: Final = "locks.waits"
"""The names under which `LocksQuestion`, `LockQuestion` and `WaitsQuestion` queries are sent."""

LOCKS_MAX: Final = 1000
"""Maximum number of locks on a page."""

LOCKS_SCANNED_MAX: Final = 5000
"""Maximum number of locks that a shard scans for one page, including locks that are filtered
out.
"""

LISTED_MAX: Final = 4
"""Maximum number of holders, and of waiters, shown for each lock in a list."""

SHOWN_MAX: Final = 500
"""Maximum number of holders, and of waiters, shown when a single lock is inspected."""

EDGES_MAX: Final = 1000
"""Maximum number of wait-for edges that one shard returns."""

GRAPH_MAX: Final = 4000
"""Approximate maximum number of wait-for edges across all shards."""

DEADLOCKS_MAX: Final = 100
"""Maximum number of recent deadlocks shown."""


class Party(msgspec.Struct, frozen=True, kw_only=True):
    """A lock holder or waiter, identified by its session and client-assigned agent number."""

    session: int
    agent: int
    node: str = ""  #: node that serves the session; "" if the session is closed
    host: str = ""  #: as reported by the client
    pid: str = ""


class LockHolder(msgspec.Struct, frozen=True, kw_only=True):
    """A holder of a lock."""

    by: Party
    count: int  #: number of acquisitions that have not been released
    token: int
    since_ms: int
    held_ms: int  #: time elapsed since `since_ms`
    lease: int
    note: str = ""  #: as supplied by the client


class LockWaiter(msgspec.Struct, frozen=True, kw_only=True):
    """A waiter for a lock. Waiters are listed in the order in which they will be granted it."""

    by: Party
    mode: str
    request: int  #: id of the wait
    since_ms: int
    waited_ms: int  #: time elapsed since `since_ms`
    deadline_ms: int | None = None  #: when the wait times out; None: never
    upgrades: bool = False  #: the waiter already holds the lock in shared mode


class LockView(msgspec.Struct, frozen=True, kw_only=True):
    """A lock that has holders or waiters, or is briefly unavailable after its holder lost it."""

    vhost: str
    domain: str
    name: str
    shard: int
    mode: str  #: mode of the holders or the first waiter: shared, exclusive or permit
    limit: int  #: number of permits; 0 unless the lock is a semaphore
    held: int  #: total number of holders
    waiting: int  #: total number of waiters
    holders: list[LockHolder]  #: the first few holders
    waiters: list[LockWaiter]  #: the first few waiters
    free_at_ms: int | None = None  #: when a lock that its holder lost becomes available again


class LockPage(msgspec.Struct, frozen=True, kw_only=True):
    """A page of locks sorted by (domain, name), with a cursor for the next page.

    An empty page can still have a next page, if the filter excluded every lock that was scanned.
    """

    locks: list[LockView]
    next: tuple[str, str] | None = None  #: (domain, name) to continue after; None: last page


class Broken(msgspec.Struct, frozen=True, kw_only=True):
    """The holders that lost a lock when an operator force-released it."""

    freed: int  #: number of holders
    holders: list[LockHolder]  #: the holders observed before the release


class WaitEdge(msgspec.Struct, frozen=True, kw_only=True):
    """An edge of the wait-for graph: `waiter` waits for `blocker`."""

    waiter: Party
    blocker: Party
    domain: str
    name: str
    mode: str  #: requested mode
    request: int  #: id of the wait
    since_ms: int
    waited_ms: int
    token: int  #: token of the blocker's lock; 0: the blocker is an earlier waiter


class CycleStep(msgspec.Struct, frozen=True, kw_only=True):
    """A step in a deadlock cycle.

    `by` waits for a lock that the next step holds, and the last step waits for the first.
    """

    by: Party
    domain: str
    name: str  #: the lock that `by` waits for
    mode: str
    #: token of the lock with which `by` blocks the previous step; 0: `by` is only ahead of the
    #: previous step in the wait queue
    token: int


class DeadlockView(msgspec.Struct, frozen=True, kw_only=True):
    """A deadlock that was detected and resolved by aborting one of its waits."""

    at_ms: int
    victim: Party
    cycle: list[CycleStep]


class Waits(msgspec.Struct, frozen=True, kw_only=True):
    """The wait-for graph and the most recent deadlocks, newest first."""

    edges: list[WaitEdge]
    deadlocks: list[DeadlockView]
    cut: bool = False  #: the list of edges was truncated


class LocksQuestion(msgspec.Struct, frozen=True, array_like=True):
    """The query that `ListLocks` sends to each shard. `limit` applies per shard."""

    vhost: str
    domain: str | None
    prefix: str
    waited_only: bool
    after: tuple[str, str] | None
    limit: int


class LockQuestion(msgspec.Struct, frozen=True, array_like=True):
    """The query that `ShowLock` sends to the domain's shard."""

    vhost: str
    domain: str
    name: str


class WaitsQuestion(msgspec.Struct, frozen=True, array_like=True):
    """The query that `ListWaits` sends to each shard."""

    vhost: str
    domain: str | None
    limit: int  #: maximum number of edges


_LeaseOperation = OpenLease | CloseLease | RenewLeases
_RequestOperation = AcquireLock | ConvertLock | ReleaseLock | CancelLock | AskLocks | VerifyLock
_AdminOperation = BreakLock | ListLocks | ShowLock | ListWaits
LocksOperation = _LeaseOperation | _RequestOperation | _AdminOperation
LockOperation = (
    LeaseOpen | LeaseClose | LockAcquire | LockConvert | LockRelease | LockCancel | LockBreak
)
LockCommand = LockOperation | LeaseExpire

LOCK_CHANGES: Final[Mapping[type[ClientOperation], type[LockOperation]]] = {
    OpenLease: LeaseOpen,
    CloseLease: LeaseClose,
    AcquireLock: LockAcquire,
    CancelLock: LockCancel,
    ConvertLock: LockConvert,
    ReleaseLock: LockRelease,
    BreakLock: LockBreak,
}
"""Maps each lock or lease operation to its command; see `base.convert_struct`."""
