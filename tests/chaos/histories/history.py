"""The data model of a lock history: operations, leases and register writes.

Times are in ms on one clock for the whole history. An operation that got no response, because its
client crashed or its session ended, ends at `NEVER` and may have taken effect at any later time.
"""

from enum import IntEnum
from math import inf
from typing import NamedTuple

NEVER = inf


class Mode(IntEnum):
    """The mode in which a lock is held."""

    SHARED = 0
    EXCLUSIVE = 1
    PERMIT = 2


class Kind(IntEnum):
    """The type of a lock operation."""

    ACQUIRE = 0
    CONVERT = 1  #: upgrade or downgrade
    RELEASE = 2


class End(IntEnum):
    """The outcome of an operation, as reported to its client."""

    DONE = 0  #: granted, converted, released
    BUSY = 1
    TIMEOUT = 2
    DEADLOCK = 3
    CANCELLED = 4
    LOST = 5
    REFUSED = 6
    UNKNOWN = 7


class Step(NamedTuple):
    """An edge of a deadlock cycle: `owner` waits for `lock` in `mode`.

    `token` identifies the owner's hold that the previous step waits for. It is 0 if the owner is
    only an earlier waiter for that lock.
    """

    owner: str
    lock: str
    mode: Mode
    token: int


class Operation(NamedTuple):
    """One lock operation, as observed by its client."""

    kind: Kind
    lock: str
    owner: str
    lease: str  #: the lease used to acquire, or the one under which the lock was held
    began: float
    ended: float = NEVER
    end: End = End.UNKNOWN
    mode: Mode = Mode.EXCLUSIVE
    limit: int = 0
    token: int = 0  #: the token granted or released, or 0 if unknown
    count: int = 0  # type: ignore[assignment]  # shadows tuple.count; the new hold count
    waits: bool = True  #: False for a non-blocking acquire
    queued: float = NEVER  #: when the client learned that it was queued
    cycle: tuple[Step, ...] = ()
    delay: bool = False  #: the lock stays unavailable for a while after the lease expires
    domain: str = ""  #: tokens increase within a domain

    @property
    def granted(self) -> bool:
        """Whether the operation is known to have granted a lock."""
        return self.end is End.DONE and self.kind is not Kind.RELEASE

    def __str__(self) -> str:
        what = f"{self.owner} {self.kind.name.lower()} {self.lock}"
        if self.kind is not Kind.RELEASE:
            what += f" {self.mode.name.lower()}"
        return f"[{self.began:.1f}, {self.ended:.1f}] {what}: {self.end.name} {self.token}"


class Lease(NamedTuple):
    """A lease as its client sees it."""

    name: str
    until: float  #: the client's deadline, based on the last confirmed renewal
    gone: float = NEVER  #: when the client learned that the lease had expired

    def __str__(self) -> str:
        return f"lease {self.name} until {self.until:.1f}"


class Write(NamedTuple):
    """An attempt to write to the register that a lock protects."""

    lock: str
    owner: str
    token: int
    at: float  #: when the register accepted or rejected the write
    accepted: bool
    valid: bool  #: whether the writer's lease deadline had not yet passed
    mode: Mode = Mode.EXCLUSIVE


class History(NamedTuple):
    """A complete history. One owner's operations on the same lock never overlap."""

    operations: list[Operation]
    leases: dict[str, Lease]
    writes: list[Write]
    broken: frozenset[str] = frozenset()
    """Locks that an operator broke. Their holders are notified late, so only tokens, grant order
    and deadlock cycles are checked.
    """

    def until(self, operation: Operation) -> float:
        """Return the time until which the client may rely on a grant it has not released."""
        lease = self.leases.get(operation.lease)
        return NEVER if lease is None else lease.until
