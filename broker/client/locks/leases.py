"""Opens, renews and closes the leases that keep a session's locks alive.

A lease is created with `OpenLease`. If the cluster rejects it, all requests that are waiting for
the lease fail with that error. While the lease is in use, `RenewLeases` renews it three times per
TTL, in one operation for all leases of a domain. The lease ends when the client closes it after an
idle period, or when the cluster reports that it no longer exists.

The deadline of a lease is the time at which the last successful renewal was first sent, plus 99% of
the TTL. The lease is guaranteed to exist until then, however late the response arrived. After the
deadline, only a successful renewal proves that it still exists.

Times are in milliseconds on `lease_clock`. All methods run on the I/O thread.
"""

from dataclasses import dataclass
from typing import Any, Protocol

from broker import protocol as p
from broker.client.locks.calls import Lease
from broker.client.session.checks import chunked
from broker.client.session.sender import Sender
from broker.errors import RaftMQError, ResourceExhausted
from broker.protocol import REQUESTS_MAX

RENEWALS_PER_TTL = 3
"""Number of times that a lease is renewed within one TTL period."""
IDLE_MS_MAX = 10_000
"""A lease is closed after being idle for this long or for half its TTL, whichever is shorter."""
RETRY_RENEWAL_MS = 200
"""Delay before retrying a renewal if the cluster could not tell whether the lease exists."""


class LeaseListener(Protocol):
    """Receiver of lease lifecycle events."""

    def lease_opened(self, lease: Lease) -> None: ...

    def lease_refused(self, lease: Lease, error: RaftMQError) -> None: ...

    def lease_gone(self, lease: Lease) -> None:
        """Handle the end of a lease, which ends all locks and waiting requests that use it."""

    def lease_late(self, lease: Lease) -> None:
        """Handle a lease whose deadline passed without a confirmed renewal."""

    def lease_recovered(self, lease: Lease) -> None:
        """Handle the successful renewal of a lease that was past its deadline."""


@dataclass(slots=True, eq=False)
class _Renewal:
    """A pending `RenewLeases` operation."""

    leases: tuple[Lease, ...]
    sent_ms: int
    seq: int = 0


class Leases:
    """A session's lock leases, one per combination of domain and TTL."""

    def __init__(self, sender: Sender, listener: LeaseListener) -> None:
        self._sender, self._listener = sender, listener
        self._leases: dict[tuple[str, int], Lease] = {}
        self._renewals: dict[str, list[_Renewal]] = {}  #: pending renewals by domain
        self._numbers = 0
        self._closes = 0  #: number of leases closed so far
        self._due_ms: int | None = None  #: when `run_timers` must next run, if at all

    def __len__(self) -> int:
        return len(self._leases)

    # --- holds and requests ---------------------------------------------------------------

    def lease(self, domain: str, ttl_ms: int) -> Lease:
        """Return the lease for this domain and TTL, opening one if necessary."""
        lease = self._leases.get((domain, ttl_ms))
        if lease is not None and lease.open and not lease.in_use:
            if self._sender.lease_clock() >= lease.deadline_ms:
                self._end(lease)  # idle leases are not renewed, so it has expired or soon will
                lease = None
            else:
                self._schedule(min(lease.deadline_ms, self._renewal_due_ms(lease)))
        return lease or self._create(domain, ttl_ms)

    def left(self, lease: Lease) -> None:
        """Start the lease's idle timer if its last hold or request has been removed."""
        if not lease.in_use:
            lease.idle_ms = self._sender.lease_clock()
            self._schedule(lease.idle_ms + _idle_ms(lease))

    def handle_missing(self, lease: Lease) -> None:
        """Handle a lease that no longer exists in the cluster."""
        if not lease.gone:
            self._end(lease)
            self._listener.lease_gone(lease)

    def await_recovery(self, lease: Lease) -> None:
        """Renew a lease that is past its deadline, and notify the listener on success.

        The lease is marked late right away, because an earlier renewal may be confirmed before the
        next `run_timers`.
        """
        self._report_if_overdue(lease, self._sender.lease_clock())
        self.renew_soon(lease)

    def renew_soon(self, lease: Lease) -> None:
        """Schedule the lease for renewal in the next loop iteration."""
        now = self._sender.lease_clock()
        lease.asked_ms = now - lease.ttl_ms
        self._schedule(now)

    def renew_all_soon(self, shard: int | None = None) -> list[Lease]:
        """Schedule renewal of all leases in use, optionally only on `shard`, and return them."""
        leases = [
            lease
            for lease in self._leases.values()
            if lease.in_use and lease.open and shard in (None, lease.shard)
        ]
        for lease in leases:
            self.renew_soon(lease)
        return leases

    def close_all(self) -> None:
        """Close all leases, which releases their locks and cancels their waits."""
        for renewal in [each for under_way in self._renewals.values() for each in under_way]:
            self._sender.forget(renewal.seq)
        self._renewals.clear()
        for lease in list(self._leases.values()):
            self._close(lease)

    # --- timers ---------------------------------------------------------------------------

    def due_ms(self) -> int | None:
        """Return the time at which `run_timers` must next run, or None."""
        return self._due_ms

    def run_timers(self, in_service: bool) -> None:
        """Renew leases that are in use, close idle ones and report overdue ones."""
        if self._due_ms is None or (now := self._sender.lease_clock()) < self._due_ms:
            return
        self._due_ms = None
        due: dict[str, None] = {}
        # leases, by domain, that can be renewed early along with one that is due
        along: dict[str, list[Lease]] = {}
        for lease in list(self._leases.values()):
            if lease.in_use:
                self._report_if_overdue(lease, now)
                if lease.open and now >= lease.asked_ms + lease.ttl_ms // RENEWALS_PER_TTL // 2:
                    along.setdefault(lease.domain, []).append(lease)
                    if now >= self._renewal_due_ms(lease):
                        due[lease.domain] = None
            elif lease.open and in_service and now >= lease.idle_ms + _idle_ms(lease):
                self._close(lease)
        if in_service:
            for domain in due:
                self._renew(domain, along[domain], now)
        for lease in self._leases.values():
            self._schedule(self._next_ms(lease, in_service, now))

    @staticmethod
    def _renewal_due_ms(lease: Lease) -> int:
        return lease.asked_ms + lease.ttl_ms // RENEWALS_PER_TTL

    def _next_ms(self, lease: Lease, in_service: bool, now: int) -> int | None:
        if not lease.open:
            return None  # `OpenLease` is still pending
        if not lease.in_use:
            return lease.idle_ms + _idle_ms(lease) if in_service else None
        dues = [] if lease.late else [lease.deadline_ms]
        if in_service:
            dues.append(self._renewal_due_ms(lease))
        return min(dues, default=None)

    def _schedule(self, due_ms: int | None) -> None:
        if due_ms is not None and (self._due_ms is None or due_ms < self._due_ms):
            self._due_ms = due_ms

    def _report_if_overdue(self, lease: Lease, now: int) -> None:
        if lease.open and not lease.late and now >= lease.deadline_ms:
            lease.late = True
            self._listener.lease_late(lease)

    # --- operations -----------------------------------------------------------------------

    def _create(self, domain: str, ttl_ms: int) -> Lease:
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
                self._extend(lease, sent_ms)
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
        """Close all unused leases and return whether there were any."""
        idle = [lease for lease in self._leases.values() if lease.open and not lease.in_use]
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
        """Send batched renewals for a domain's leases, dropping obsolete pending renewals."""
        under_way = self._renewals.setdefault(domain, [])
        for renewal in list(under_way):
            if all(
                lease.gone or lease.deadline_after(renewal.sent_ms) <= now
                for lease in renewal.leases
            ):
                under_way.remove(renewal)  # too old to extend the deadline
                self._sender.forget(renewal.seq)
        for some in chunked(leases, REQUESTS_MAX):
            for lease in some:
                lease.asked_ms = now
            self._send_renewal(_Renewal(some, now), domain)

    def _send_renewal(self, renewal: _Renewal, domain: str) -> None:
        numbers = tuple(lease.number for lease in renewal.leases)
        self._renewals[domain].append(renewal)
        renewal.seq = self._sender.send(
            lambda seq: p.RenewLeases(seq, domain, numbers),
            lambda value: self._on_renewal_response(domain, renewal, value),
            lambda _: self._remove_renewal(domain, renewal),
        )

    def _on_renewal_response(self, domain: str, renewal: _Renewal, lives: Any) -> None:
        self._remove_renewal(domain, renewal)
        for lease, is_there in zip(renewal.leases, lives, strict=True):
            if lease.gone:
                continue
            if is_there:
                self._extend(lease, renewal.sent_ms)
            elif is_there is False:
                self.handle_missing(lease)
            else:
                now = self._sender.lease_clock()
                lease.asked_ms = min(
                    lease.asked_ms, now + RETRY_RENEWAL_MS - lease.ttl_ms // RENEWALS_PER_TTL
                )
                self._schedule(now + RETRY_RENEWAL_MS)

    def _remove_renewal(self, domain: str, renewal: _Renewal) -> None:
        under_way = self._renewals.get(domain, [])
        if renewal in under_way:
            under_way.remove(renewal)
        if not under_way:
            self._renewals.pop(domain, None)

    def _extend(self, lease: Lease, sent_ms: int) -> None:
        lease.extend(sent_ms)
        if lease.late and self._sender.lease_clock() < lease.deadline_ms:
            lease.late = False
            self._listener.lease_recovered(lease)
        if lease.in_use:
            self._schedule(min(lease.deadline_ms, self._renewal_due_ms(lease)))


def _idle_ms(lease: Lease) -> int:
    return min(lease.ttl_ms // 2, IDLE_MS_MAX)
