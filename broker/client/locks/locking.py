"""Factory methods and argument validation for locks, semaphores and elections."""

from collections.abc import Callable
from typing import Any, Final

from broker.client.locks.base_lock import BaseLock
from broker.client.locks.calls import LockSpec
from broker.client.locks.election import Candidate, Election
from broker.client.locks.lock import Lock, RWLock
from broker.client.locks.owners import FIRST_GENERATED
from broker.client.session.checks import check_number, checked_seconds
from broker.client.session.session import Session
from broker.errors import InvalidArgument
from broker.wire.locks import Mode

MODES: Final = {"exclusive": Mode.EXCLUSIVE, "shared": Mode.SHARED}
PERMITS_MAX: Final = 1_000_000


def checked_ttl(ttl: float) -> float:
    """Validate and return a lock's `ttl`. Raise `InvalidArgument` if it is not a valid duration.

    The cluster enforces its own, narrower limits.
    """
    try:
        return checked_seconds("ttl", ttl, 0.001)
    except InvalidArgument as fault:
        text = f"{fault}. The cluster allows 0.5 to 3600 seconds by default"
        raise InvalidArgument(f"{text} (lease_ttl_ms_min, lease_ttl_ms_max)") from None


def checked_owner(owner: int | None) -> int | None:
    """Validate and return a lock's `owner` id. Raise `InvalidArgument` if it is out of range."""
    if owner is None:
        return None
    check_number("owner", owner, 0, FIRST_GENERATED - 1)
    return owner


def checked_on_lost(on_lost: object) -> None:
    """Raise `InvalidArgument` if `on_lost` is neither None nor callable.

    Checking early reports the mistake when the lock is created instead of when it is lost.
    """
    if on_lost is not None and not callable(on_lost):
        kind = type(on_lost).__name__
        raise InvalidArgument(f"on_lost is of type {kind}; it must be callable with (lock, reason)")


def checked_mode(mode: object) -> Mode:
    """Return the `Mode` for a mode name, or raise `InvalidArgument` if it is unknown."""
    found = MODES.get(mode) if isinstance(mode, str) else None
    if found is None:
        raise InvalidArgument(f"mode is {mode!r}; it must be one of {', '.join(MODES)}")
    return found


def checked_limit(limit: int) -> int:
    """Return a semaphore's `limit`, or raise `InvalidArgument` if it is out of range."""
    check_number("limit", limit, 1, PERMITS_MAX)
    return limit


TTL = 10.0

type OnLost[SomeLock] = Callable[[SomeLock, str], object]


class LockFactory[SomeLock: BaseLock, SomeElection: Candidate[Any, Any]]:
    """Creates locks, semaphores and elections. Nothing is sent until one is acquired.

    The factory methods share these arguments.

    Args:
        name: The name of the lock within its domain and the client's virtual host.
        domain: A group of locks that are stored on one shard, so that the cluster can detect
            deadlocks among them. Different domains are spread across shards.
        ttl: Seconds that the lease lasts without renewal. If the holder crashes, the lock is
            freed after this time; if the cluster is unreachable, the holder keeps the lock for
            this time. The client renews the lease in the background three times per TTL.
        wait: Seconds that `acquire` waits for the lock. None waits indefinitely, and 0 does not
            wait.
        owner: A number from 0 to 2**31 - 1. Callers that pass the same number act as one owner.
            With None, the owner is the calling thread, greenlet or asyncio task.
        delay: Seconds for which the lock stays unavailable after its lease expires, to protect
            resources that cannot check fencing tokens.
        note: A label that operators see when they inspect the lock.
        on_lost: Called once with the lock and the reason if the lock is lost or in jeopardy. It
            runs in its own thread, and is not called when the client is closed.
        confirm: Make `release`, and the end of a `with` block, wait until the cluster has
            released the lock. By default the release completes in the background. Use this if
            you then signal others to try the lock, or need to detect that an operator broke the
            lock just before the release.
    """

    _new_lock: type[SomeLock]
    _new_election: type[SomeElection]

    def _locks_session(self) -> Session:
        """Return the session that owns the locks."""
        raise NotImplementedError

    def _make_lock(
        self,
        spec: LockSpec,
        wait: float | None,
        owner: int | None,
        on_lost: OnLost[SomeLock] | None,
        confirm: bool,
    ) -> SomeLock:
        return self._new_lock(
            self._locks_session(), spec, wait=wait, owner=owner, on_lost=on_lost, confirm=confirm
        )

    def lock(
        self,
        name: str,
        mode: str = "exclusive",
        *,
        ttl: float = TTL,
        wait: float | None = None,
        domain: str = "",
        owner: int | None = None,
        delay: float = 0.0,
        note: str = "",
        on_lost: OnLost[SomeLock] | None = None,
        confirm: bool = False,
    ) -> SomeLock:
        """Create a distributed lock in "exclusive" or "shared" mode.

        See `LockFactory` for the other arguments.
        """
        checked_on_lost(on_lost)
        spec = _spec(domain, name, checked_mode(mode), 0, ttl, delay, note)
        return self._make_lock(spec, wait, checked_owner(owner), on_lost, confirm)

    def rwlock(
        self,
        name: str,
        *,
        ttl: float = TTL,
        wait: float | None = None,
        domain: str = "",
        owner: int | None = None,
        delay: float = 0.0,
        note: str = "",
        on_lost: OnLost[SomeLock] | None = None,
        confirm: bool = False,
    ) -> RWLock[SomeLock]:
        """Create a reader-writer lock, whose `read` and `write` methods return lock objects.

        See `LockFactory` for the arguments.
        """
        checked_on_lost(on_lost)
        spec = _spec(domain, name, Mode.SHARED, 0, ttl, delay, note)
        checked_owner(owner)
        return RWLock(
            name,
            lambda mode: self._make_lock(spec._replace(mode=mode), wait, owner, on_lost, confirm),
        )

    def semaphore(
        self,
        name: str,
        limit: int,
        *,
        ttl: float = TTL,
        wait: float | None = None,
        domain: str = "",
        owner: int | None = None,
        delay: float = 0.0,
        note: str = "",
        on_lost: OnLost[SomeLock] | None = None,
        confirm: bool = False,
    ) -> SomeLock:
        """Create a semaphore that up to `limit` owners can hold concurrently.

        All users of the semaphore must pass the same limit. See `LockFactory` for the other
        arguments.
        """
        checked_on_lost(on_lost)
        spec = _spec(domain, name, Mode.PERMIT, checked_limit(limit), ttl, delay, note)
        return self._make_lock(spec, wait, checked_owner(owner), on_lost, confirm)

    def election(
        self,
        name: str,
        *,
        ttl: float = TTL,
        domain: str = "",
        note: str = "",
        on_lost: Callable[[Any, str], object] | None = None,
    ) -> SomeElection:
        """Create a candidate in a leader election. The holder of the lock `name` is the leader.

        `note` identifies this candidate to others, and defaults to its host name and process id.
        See `LockFactory` for the other arguments.
        """
        checked_on_lost(on_lost)
        spec = _spec(domain, name, Mode.EXCLUSIVE, 0, ttl, 0.0, note)
        return self._new_election(self._locks_session(), spec, on_lost=on_lost)


class BlockingLocks(LockFactory[Lock, Election], Session):
    """`Client` mixin that creates blocking locks and elections."""

    _new_lock, _new_election = Lock, Election

    def _locks_session(self) -> Session:
        return self


def _spec(
    domain: str, name: str, mode: Mode, limit: int, ttl: float, delay: float, note: str
) -> LockSpec:
    ttl_ms = round(checked_ttl(ttl) * 1000)
    delay_ms = round(checked_seconds("delay", delay, 0.0) * 1000)
    return LockSpec(domain, name, mode, limit, ttl_ms, delay_ms, note)
