"""An owner's calls about a lock (`Acquire`, `Convert`, `Release`), and the `Hold` that it gets.

    Acquire --granted--> Hold --Release, once per acquire--> over
                          |  \\--Convert: shared <-> exclusive
                          +--lease gone, broken, session over--> lost, with the reason

The session's thread writes a `Hold`, and any thread reads it. So a holder can check its lock
without waiting. A call is settled once. A caller that gives up can drop it at any time, also after
it was settled.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass, field
from enum import Enum
from typing import NamedTuple, TypeAlias

from broker import protocol as p
from broker.client.session.calls import Call
from broker.client.session.io_thread import IoThread
from broker.wire.locks import Mode

Key: TypeAlias = tuple[str, str, int]
"""(domain, name, agent): one owner and one lock."""

Owner: TypeAlias = tuple[str, int]
"""(domain, agent): one owner and all locks of a domain."""

MARGIN_MS = 10
"""A lease is not trusted for the last 1 % of its ttl and this time."""
WAIT_SLACK_MS = 2_000


class LockState(Enum):
    """The state of a lock, as its owner knows it."""

    FREE = "free"  #: not acquired
    VALID = "valid"  #: the owner certainly holds it
    JEOPARDY = "jeopardy"  #: no renewal was answered in time: stop; it may become valid again
    EXPIRED = "expired"  #: it is lost for ever


class LockSpec(NamedTuple):
    """Which lock to acquire, and how."""

    domain: str
    name: str
    mode: Mode
    limit: int  #: permits, for `PERMIT`; else 0
    ttl_ms: int
    delay_ms: int = 0
    note: str = ""


OnLoss: TypeAlias = "Callable[[Hold, str], None]"
"""Called with a lost hold and the reason. The session's thread calls it, so it must not block."""


@dataclass(slots=True, eq=False)
class Lease:
    """A lease, which keeps locks alive. The session's thread writes it; any thread reads
    `deadline_ms`."""

    domain: str
    number: int  #: never used again in a session
    ttl_ms: int
    asked_ms: int  #: when the last renewal was sent
    deadline_ms: int = 0  #: until then it certainly exists; 0: not yet
    shard: int = -1  #: its shard, known once it is open
    open: bool = False
    gone: bool = False
    late: bool = False  #: the deadline has passed, and the listener was told
    idle_ms: int = 0  #: since when it is not in use
    holds: dict[Hold, None] = field(default_factory=dict)
    requests: dict[Acquire, None] = field(default_factory=dict)

    @property
    def needed(self) -> bool:
        """Whether there is a hold or a request under this lease."""
        return bool(self.holds or self.requests)

    def is_live(self, now_ms: int) -> bool:
        """Whether the lease certainly exists now."""
        return not self.gone and now_ms < self.deadline_ms

    def lasts_ms(self, sent_ms: int) -> int:
        """Until when the lease certainly exists if a renewal sent at `sent_ms` has succeeded."""
        return sent_ms + self.ttl_ms * 99 // 100 - MARGIN_MS

    def renewed(self, sent_ms: int) -> None:
        """An operation that renews the lease has succeeded. sent_ms: when it was first sent."""
        self.asked_ms = max(self.asked_ms, sent_ms)
        self.deadline_ms = max(self.deadline_ms, self.lasts_ms(sent_ms))


@dataclass(slots=True, eq=False)
class Hold:
    """A lock that an owner holds."""

    key: Key
    lease: Lease
    mode: Mode
    token: int
    seq: int  #: of the granted request, by which the cluster names the hold
    lost: str = ""  #: the reason, once the lock is lost
    inherited: bool = False  #: the parent process holds it
    over: bool = False  #: released
    acquires: int = 0  #: acquires that are not released yet
    listeners: list[OnLoss] = field(default_factory=list)
    """One for each acquire with `on_lost`. Each is removed when it is called."""
    is_changing: bool = False
    """The owner's last `Convert` has not succeeded: it may still be done, or taken back. So `mode`
    may change without another call. Only callers write and read this."""

    def state(self, now_ms: int) -> LockState:
        """now_ms: by the lease clock."""
        if self.lost:
            return LockState.EXPIRED
        if self.over:
            return LockState.FREE
        return LockState.VALID if self.lease.is_live(now_ms) else LockState.JEOPARDY

    def notify(self, reason: str) -> None:
        """Call each listener once."""
        listeners, self.listeners = self.listeners, []
        for listener in dict.fromkeys(listeners):
            listener(self, reason)


class Stage(Enum):
    """The progress of a request."""

    QUEUED = "queued"  #: waits for an earlier request of its owner for its lock
    LEASE = "lease"  #: waits until its lease is open
    SENT = "sent"  #: sent, without an answer yet
    WAITING = "waiting"  #: waits in the lock's queue
    LATE = "late"  #: granted, but the lease is past its deadline
    SETTLED = "settled"


class LockCall(Call):
    """A request of an owner: to acquire, convert or release a lock."""

    __slots__ = ("dropped", "ends_ms", "io", "key", "lease", "sent_ms", "seq", "stage", "tries")

    def __init__(self, key: Key, ends_ms: int | None = None, *, tries: bool = False) -> None:
        """ends_ms: when the caller gives up, by the lease clock; None: never. tries: do not wait
        for the lock, whatever `ends_ms` is."""
        super().__init__()
        self.key = key
        self.ends_ms = ends_ms
        self.tries = tries
        self.stage = Stage.QUEUED
        self.seq = 0  #: of its operation, once that was sent
        self.sent_ms = 0
        self.dropped = False  #: the caller has gone
        self.lease: Lease | None = None  #: which keeps the hold or the wait alive
        self.io: IoThread | None = None  #: the session's thread, for the caller

    @property
    def owner(self) -> Owner:
        domain, _, agent = self.key
        return domain, agent

    def wait_ms(self) -> int:
        """How long the cluster lets this request wait; 0: not at all; -1: without a limit.

        That is longer than the caller waits, so that only the caller's clock decides.
        """
        if self.tries:
            return 0
        if self.ends_ms is None:
            return -1
        return max(0, self.ends_ms - self.sent_ms) + WAIT_SLACK_MS


class Acquire(LockCall):
    """Acquire a lock. The value is a `Hold`."""

    __slots__ = ("for_block", "hold", "listener", "released", "spec")

    def __init__(
        self,
        spec: LockSpec,
        agent: int,
        ends_ms: int | None = None,
        *,
        tries: bool = False,
        listener: OnLoss | None = None,
    ) -> None:
        super().__init__((spec.domain, spec.name, agent), ends_ms, tries=tries)
        self.spec = spec
        self.listener = listener
        self.hold: Hold | None = None
        self.released = False  #: its release has begun
        self.for_block = False  #: acquired for a `with` block, and released with it

    def operation(self, seq: int) -> p.AcquireLock:
        """The operation to send. The lease must be known."""
        assert self.lease is not None
        spec = self.spec
        return p.AcquireLock(
            seq,
            spec.domain,
            self.lease.number,
            spec.name,
            spec.mode,
            spec.limit,
            self.key[2],
            self.wait_ms(),
            spec.delay_ms,
            spec.note,
        )


class Convert(LockCall):
    """Change the mode of a hold. The value is the hold."""

    __slots__ = ("hold", "mode")

    def __init__(
        self, hold: Hold, mode: Mode, ends_ms: int | None = None, *, tries: bool = False
    ) -> None:
        super().__init__(hold.key, ends_ms, tries=tries)
        self.hold = hold
        self.lease = hold.lease
        self.mode = mode

    def operation(self, seq: int) -> p.ConvertLock:
        """The operation to send."""
        return p.ConvertLock(seq, *self.key, self.mode, self.wait_ms())


class Release(LockCall):
    """Release one acquire. The value is the cluster's answer: how many acquires of the lock the
    owner still has, and the mode."""

    __slots__ = ("acquire", "hold")

    def __init__(self, acquire: Acquire, hold: Hold) -> None:
        super().__init__(hold.key)
        self.acquire = acquire
        self.hold = hold

    def operation(self, seq: int) -> p.ReleaseLock:
        """The operation to send."""
        return p.ReleaseLock(seq, *self.key, self.hold.token)


LockRequest: TypeAlias = Acquire | Convert
"""A request that may have to wait."""
