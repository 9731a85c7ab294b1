"""`Leases`: the leases that keep a session's locks alive. The client renews those in use.

    OpenLease --Replied--> open --in use: RenewLeases, every third of its ttl--> open
        |                   |  \\--not used for a while: CloseLease--> gone
        |                   +--renewed False, or unknown to the cluster--> gone
        +--refused: all requests that wait for the lease fail with the reason

    deadline = when the operation that renewed it last was first sent, plus 99 % of the ttl

Until its deadline a lease certainly exists, however late the answer came. After the deadline, only
the answer True to a renewal proves that it still exists. One operation renews all leases of a
domain.

Times are in ms of the lease clock (see `lease_clock`). The session's thread calls these methods.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any, Protocol

from broker import protocol as p
from broker.client.locks.calls import Lease
from broker.client.session.checks import parts
from broker.client.session.sender import Sender
from broker.errors import RaftMQError, ResourceExhausted
from broker.protocol import REQUESTS_MAX

BEATS = 3
"""How many times a lease is renewed within its ttl."""
IDLE_MS_MAX = 10_000
"""A lease that is not used for so long, or for half its ttl, is closed."""
UNSURE_MS = 200
"""When to ask again about a lease if the cluster could not say whether it exists."""


class LeaseListener(Protocol):
    """Receives the events of leases."""

    def lease_opened(self, lease: Lease) -> None: ...

    def lease_refused(self, lease: Lease, error: RaftMQError) -> None: ...

    def lease_gone(self, lease: Lease) -> None:
        """The lease has ended, and with it all its holds and waits."""

    def lease_late(self, lease: Lease) -> None:
        """The deadline has passed, and no renewal was answered."""

    def lease_back(self, lease: Lease) -> None:
        """A late lease was renewed after all."""


@dataclass(slots=True, eq=False)
class _Renewal:
    """A `RenewLeases` that is not answered yet."""

    leases: tuple[Lease, ...]
    sent_ms: int
    seq: int = 0


class Leases:
    """The leases of one session, by domain and ttl."""

    def __init__(self, sender: Sender, listener: LeaseListener) -> None:
        self._sender, self._listener = sender, listener
        self._leases: dict[tuple[str, int], Lease] = {}
        self._renewals: dict[str, list[_Renewal]] = {}  #: unanswered ones, by domain
        self._numbers = 0
        self._closes = 0  #: how many leases were closed
        self._due_ms: int | None = None  #: when `beat` has something to do next; None: nothing

    def __len__(self) -> int:
        return len(self._leases)

    # --- holds and requests ---------------------------------------------------------------

    def lease(self, domain: str, ttl_ms: int) -> Lease:
        """The lease for this domain and ttl. If there is none, open one."""
        lease = self._leases.get((domain, ttl_ms))
        if lease is not None and lease.open and not lease.needed:
            if self._sender.lease_clock() >= lease.deadline_ms:
                self._end(lease)  # it was not renewed, so it has expired or soon will
                lease = None
            else:
                self._look_at(min(lease.deadline_ms, self._beat_ms(lease)))
        return lease or self._opened(domain, ttl_ms)

    def left(self, lease: Lease) -> None:
        """The lease has one hold or request less."""
        if not lease.needed:
            lease.idle_ms = self._sender.lease_clock()
            self._look_at(lease.idle_ms + _idle_ms(lease))

    def missing(self, lease: Lease) -> None:
        """The cluster no longer knows the lease."""
        if not lease.gone:
            self._end(lease)
            self._listener.lease_gone(lease)

    def await_back(self, lease: Lease) -> None:
        """The lease is past its deadline: renew it, and tell the listener when it is back.

        It counts as late from now on, because an earlier renewal may be answered before `beat`.
        """
        self._notice(lease, self._sender.lease_clock())
        self.renew_soon(lease)

    def renew_soon(self, lease: Lease) -> None:
        """Renew the lease in the next turn."""
        now = self._sender.lease_clock()
        lease.asked_ms = now - lease.ttl_ms
        self._look_at(now)

    def renew_all_soon(self, shard: int | None = None) -> list[Lease]:
        """Renew all leases in use in the next turn. shard: only those of this shard."""
        leases = [
            lease
            for lease in self._leases.values()
            if lease.needed and lease.open and shard in (None, lease.shard)
        ]
        for lease in leases:
            self.renew_soon(lease)
        return leases

    def close_all(self) -> None:
        """Close all leases. The cluster then releases all locks and cancels all waits."""
        for renewal in [each for under_way in self._renewals.values() for each in under_way]:
            self._sender.forget(renewal.seq)
        self._renewals.clear()
        for lease in list(self._leases.values()):
            self._close(lease)

    # --- time -----------------------------------------------------------------------------

    def due_ms(self) -> int | None:
        """When `beat` has something to do."""
        return self._due_ms

    def beat(self, in_service: bool) -> None:
        """Renew the leases in use, close those that were idle for a while, and report late ones."""
        if self._due_ms is None or (now := self._sender.lease_clock()) < self._due_ms:
            return
        self._due_ms = None
        due: dict[str, None] = {}
        along: dict[str, list[Lease]] = {}  # by domain: renewed with one that is due
        for lease in list(self._leases.values()):
            if lease.needed:
                self._notice(lease, now)
                if lease.open and now >= lease.asked_ms + lease.ttl_ms // BEATS // 2:
                    along.setdefault(lease.domain, []).append(lease)
                    if now >= self._beat_ms(lease):
                        due[lease.domain] = None
            elif lease.open and in_service and now >= lease.idle_ms + _idle_ms(lease):
                self._close(lease)
        if in_service:
            for domain in due:
                self._renew(domain, along[domain], now)
        for lease in self._leases.values():
            self._look_at(self._next_ms(lease, in_service, now))

    @staticmethod
    def _beat_ms(lease: Lease) -> int:
        return lease.asked_ms + lease.ttl_ms // BEATS

    def _next_ms(self, lease: Lease, in_service: bool, now: int) -> int | None:
        if not lease.open:
            return None  # its answer is awaited
        if not lease.needed:
            return lease.idle_ms + _idle_ms(lease) if in_service else None
        dues = [] if lease.late else [lease.deadline_ms]
        if in_service:
            dues.append(self._beat_ms(lease))
        return min(dues, default=None)

    def _look_at(self, due_ms: int | None) -> None:
        if due_ms is not None and (self._due_ms is None or due_ms < self._due_ms):
            self._due_ms = due_ms

    def _notice(self, lease: Lease, now: int) -> None:
        if lease.open and not lease.late and now >= lease.deadline_ms:
            lease.late = True
            self._listener.lease_late(lease)

    # --- operations -----------------------------------------------------------------------

    def _opened(self, domain: str, ttl_ms: int) -> Lease:
        self._numbers += 1
        now = self._sender.lease_clock()
        lease = self._leases[domain, ttl_ms] = Lease(domain, self._numbers, ttl_ms, now)
        self._open(lease)
        return lease

    def _open(self, lease: Lease) -> None:
        sent_ms, closes = self._sender.lease_clock(), self._closes

        def opened(shard: Any) -> None:
            lease.open, lease.shard = True, shard
            if not lease.gone:
                self._renewed(lease, sent_ms)
                self._listener.lease_opened(lease)

        def refused(error: RaftMQError) -> None:
            if lease.gone:
                return
            if isinstance(error, ResourceExhausted) and (
                self._close_idle() or closes != self._closes
            ):
                self._open(lease)
                return
            self._end(lease)
            self._listener.lease_refused(lease, error)

        domain, number, ttl_ms = lease.domain, lease.number, lease.ttl_ms
        self._sender.send(lambda seq: p.OpenLease(seq, domain, number, ttl_ms), opened, refused)

    def _close_idle(self) -> bool:
        """Close the leases that are not in use. False: there are none."""
        idle = [lease for lease in self._leases.values() if lease.open and not lease.needed]
        for lease in idle:
            self._close(lease)
        return bool(idle)

    def _close(self, lease: Lease) -> None:
        self._closes += 1
        self._end(lease)
        domain, number = lease.domain, lease.number
        self._sender.send(lambda seq: p.CloseLease(seq, domain, number))

    def _end(self, lease: Lease) -> None:
        lease.gone = True
        self._leases.pop((lease.domain, lease.ttl_ms), None)

    def _renew(self, domain: str, leases: list[Lease], now: int) -> None:
        """Renew all leases of a domain that are halfway to their next renewal, in one operation."""
        under_way = self._renewals.setdefault(domain, [])
        for renewal in list(under_way):
            if all(
                lease.gone or lease.lasts_ms(renewal.sent_ms) <= now for lease in renewal.leases
            ):
                under_way.remove(renewal)  # its answer would prove nothing any more
                self._sender.forget(renewal.seq)
        for some in parts(leases, REQUESTS_MAX):
            for lease in some:
                lease.asked_ms = now
            self._send_renewal(_Renewal(some, now), domain)

    def _send_renewal(self, renewal: _Renewal, domain: str) -> None:
        numbers = tuple(lease.number for lease in renewal.leases)
        self._renewals[domain].append(renewal)
        renewal.seq = self._sender.send(
            lambda seq: p.RenewLeases(seq, domain, numbers),
            lambda value: self._answered(domain, renewal, value),
            lambda _: self._over(domain, renewal),
        )

    def _answered(self, domain: str, renewal: _Renewal, lives: Any) -> None:
        self._over(domain, renewal)
        for lease, is_there in zip(renewal.leases, lives, strict=True):
            if lease.gone:
                continue
            if is_there:
                self._renewed(lease, renewal.sent_ms)
            elif is_there is False:
                self.missing(lease)
            else:
                now = self._sender.lease_clock()
                lease.asked_ms = min(lease.asked_ms, now + UNSURE_MS - lease.ttl_ms // BEATS)
                self._look_at(now + UNSURE_MS)

    def _over(self, domain: str, renewal: _Renewal) -> None:
        under_way = self._renewals.get(domain, [])
        if renewal in under_way:
            under_way.remove(renewal)
        if not under_way:
            self._renewals.pop(domain, None)

    def _renewed(self, lease: Lease, sent_ms: int) -> None:
        lease.renewed(sent_ms)
        if lease.late and self._sender.lease_clock() < lease.deadline_ms:
            lease.late = False
            self._listener.lease_back(lease)
        if lease.needed:
            self._look_at(min(lease.deadline_ms, self._beat_ms(lease)))


def _idle_ms(lease: Lease) -> int:
    return min(lease.ttl_ms // 2, IDLE_MS_MAX)
