"""HTTP handlers that acquire, renew and release locks, identified by fencing token."""

import asyncio
from collections.abc import Callable
from dataclasses import dataclass
from itertools import count
from typing import Annotated, Final, Literal, NamedTuple
from urllib.parse import quote

import msgspec
from msgspec import Meta

from broker.actions.action import DoneView
from broker.client import LockState
from broker.client.aio import AsyncLock, AsyncLocks
from broker.errors import (
    Code,
    LockError,
    LockTimeout,
    Refused,
    Unavailable,
)
from broker.http.client_pool import RequestUser, UserClient
from broker.http.taken_messages import WAIT_S_MAX

TTL_S: Final = 10.0
TTL_S_MAX: Final = 1200.0
LEASE: Final = 1.6
"""Minimum duration of the lease that the node takes for an HTTP client, as a multiple of `ttl`."""
DRIFT: Final = 1.02
"""Multiple of `ttl` after which a lock that was not renewed is released.

The margin allows for clock drift.
"""
HOLDS_MAX: Final = 10_000

Ttl = Annotated[float, Meta(ge=1, le=TTL_S_MAX)]


class Acquisition(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """Options for acquiring a lock."""

    ttl: Ttl = TTL_S  #: seconds until the lock expires unless it is renewed
    wait: Annotated[float, Meta(ge=0, le=WAIT_S_MAX)] = 0.0  #: seconds to wait if the lock is held
    mode: Literal["exclusive", "shared"] = "exclusive"
    domain: str = ""  #: deadlocks are detected among locks in the same domain
    note: str = ""  #: shown to operators in lock listings


class LockToken(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """The fencing token that identifies a held lock."""

    token: Annotated[int, Meta(ge=1, le=(1 << 63) - 1)]
    domain: str = ""


class HeldView(msgspec.Struct, frozen=True, kw_only=True):
    """A lock held by an HTTP client."""

    token: int  #: fencing token, higher than that of any earlier holder
    valid: float  #: seconds the lock is guaranteed to be held, from when the request was sent
    node: str  #: the node that must receive the `renew` and `release` requests


@dataclass(slots=True, eq=False)
class _HeldLock:
    client: UserClient
    lock: AsyncLock
    ttl: float
    user: str
    timer: asyncio.TimerHandle | None = None


class _HoldKey(NamedTuple):
    """Identifies one acquisition of a lock."""

    vhost: str
    domain: str
    name: str
    token: int


class LockHandlers:
    """Tracks the locks that HTTP clients hold through this node. Use only on the event loop."""

    def __init__(
        self, node: Callable[[], str], record_usage: Callable[[str, int, int], None]
    ) -> None:
        """Start with no locks held. `node` returns this node's name."""
        self._node, self._record_usage = node, record_usage
        self._holds: dict[_HoldKey, _HeldLock] = {}
        self._owners = count(1)

    async def acquire(self, client: UserClient, name: str, body: Acquisition) -> HeldView:
        """Acquire a lock.

        The client must renew or release the lock before its `ttl` expires.
        """
        if len(self._holds) >= HOLDS_MAX:
            text = f"this node has reached its limit of {HOLDS_MAX} locks held over HTTP"
            raise Refused(text, Code.RESOURCE_EXHAUSTED)
        lock = AsyncLocks(client).lock(
            name,
            body.mode,
            ttl=_lease_s(body.ttl),
            domain=body.domain,
            note=body.note,
            owner=next(self._owners),
            confirm=True,
        )
        try:
            held = await lock.acquired(body.wait)
        except LockTimeout as error:
            vhost, lock_name = quote(client.address.vhost, safe=""), quote(name, safe="")
            domain = f"?domain={quote(body.domain, safe='')}" if body.domain else ""
            hint = f"GET /locks/{vhost}/{lock_name}{domain} lists the holders"
            raise Refused(f"{error._summary or error}. {hint}", Code.RESOURCE_LOCKED) from None
        place = _HoldKey(client.address.vhost, body.domain, name, held.token)
        hold = self._holds[place] = _HeldLock(client, held, body.ttl, client.asker.user)
        client.holding += 1
        self._record_usage("http_locks", len(self._holds), HOLDS_MAX)
        return self._restart_expiry(place, hold)

    async def renew(self, client: UserClient, name: str, body: LockToken) -> HeldView:
        """Renew a lock for another `ttl` period."""
        place = _HoldKey(client.address.vhost, body.domain, name, body.token)
        return self._restart_expiry(place, self._find(place, client.asker))

    async def release(self, client: UserClient, name: str, body: LockToken) -> DoneView:
        """Release a lock.

        The lock is free by the time the response is received.
        """
        place = _HoldKey(client.address.vhost, body.domain, name, body.token)
        hold = self._find(place, client.asker)
        self._drop(place)
        try:
            await hold.lock.release()
        except LockError:
            raise self._lost_error(place) from None
        return DoneView()

    def _restart_expiry(self, place: _HoldKey, hold: _HeldLock) -> HeldView:
        """Restart the lock's expiry timer and return how long the lock remains valid."""
        valid = min(hold.ttl, hold.lock.left)
        if hold.lock.state is LockState.JEOPARDY:
            raise Unavailable(
                "the cluster did not renew the lock in time: pause the work and try again"
            )
        if valid <= 0:
            self._drop(place)
            raise self._lost_error(place)
        if hold.timer is not None:
            hold.timer.cancel()
        loop = asyncio.get_running_loop()
        hold.timer = loop.call_later(hold.ttl * DRIFT, self._expire, place)
        return HeldView(token=place.token, valid=round(valid, 3), node=self._node())

    def _expire(self, place: _HoldKey) -> None:
        hold = self._drop(place)
        if hold is not None:
            hold.lock.abandon()

    def _find(self, place: _HoldKey, asker: RequestUser) -> _HeldLock:
        """Return a lock that the requesting user holds, or raise `Refused`.

        The token alone does not prove ownership, because lock listings show it to other users.
        """
        hold = self._holds.get(place)
        # User names are empty while security is off, and security may be turned on or off while a
        # lock is held.
        if hold is None or (asker.user and hold.user and asker.user != hold.user):
            raise self._lost_error(place)
        return hold

    def _drop(self, place: _HoldKey) -> _HeldLock | None:
        hold = self._holds.pop(place, None)
        if hold is not None:
            hold.client.holding -= 1
            self._record_usage("http_locks", len(self._holds), HOLDS_MAX)
            if hold.timer is not None:
                hold.timer.cancel()
        return hold

    def _lost_error(self, place: _HoldKey) -> Refused:
        return Refused(
            f"token: you do not hold lock '{place.name}' with token {place.token} through node "
            f"{self._node()}: the lock was lost, released, or acquired through another node",
            Code.PRECONDITION_FAILED,
        )


def _lease_s(ttl: float) -> float:
    """Return the lease duration in seconds for a lock with this TTL.

    The duration is rounded up to a power of two, so that locks with similar TTLs can share a lease.
    """
    lease_s = 1.0
    while lease_s < LEASE * ttl:
        lease_s *= 2
    return lease_s
