"""Manages the leases that keep a session's cached copies valid, one from each shard leader.

The first read from a shard sends `JoinCache` and then `RenewCache`. The response to a renewal has
one of these outcomes:

- `LIVE`: the lease is valid. It is renewed for as long as the application keeps reading. An unused
  lease expires, and the next read renews it.
- `TERM`: the shard has a new leader. The session drops its copies from that shard and renews again.
- `FENCED` or `UNKNOWN`: the session has lost the keys that it owned, and must join again.

The deadline of a lease is the time at which the last successful `RenewCache` was first sent, plus
99% of the TTL. The lease is guaranteed to be valid until then, however late the response arrived,
because the leader counts from the time of its response and adds 1%. Times are in milliseconds on
the lease clock. All methods run on the I/O thread.

`CacheReads` and `CacheWrites` access keys under these leases.
"""

from collections.abc import Callable, Iterable
from dataclasses import dataclass
from typing import Any, Final, Protocol

from broker import protocol as p
from broker.client.cache.local_copy import CacheRenewal, DirectoryLease
from broker.client.session.calls import Call
from broker.client.session.sender import Sender
from broker.errors import RaftMQError
from broker.wire.cache import CacheLease, Renewed

RENEWALS_PER_TTL: Final = 3
"""Number of renewals per TTL while a lease is in use."""
MARGIN_MS: Final = 10
RETRY_RENEWAL_MS: Final = 20
"""Delay before retrying a lease renewal that the leader neither granted nor denied."""

type Names = Iterable[tuple[str, str]]


class LeasedCopies(Protocol):
    """Interface through which lease events update the session's cached copies."""

    def apply_invalidation(self, lease: DirectoryLease, told: p.Invalidated | Renewed) -> None:
        """Immediately drop the invalidated copies and hand recalled keys back to the leader."""

    def leave_term(self, lease: DirectoryLease) -> None:
        """Drop all copies from this shard, because its new leader does not track them."""

    def lose_ownership(self, lease: DirectoryLease, as_of: int) -> None:
        """Give up ownership of this shard's keys, which other sessions may now own.

        Data read at or before log index `as_of` is no longer valid.
        """


@dataclass(slots=True)
class LeaseCounts:
    """Statistics for a session's cache leases."""

    renewals: int = 0
    lapses: int = 0  #: number of times that a read or write found its lease expired
    fencings: int = 0  #: leases revoked by the leader, along with their key ownership
    terms: int = 0  #: shard leader changes
    invalidations: int = 0  #: `Invalidated` messages applied


class DirectoryLeases:
    """A session's cache leases, one per shard."""

    def __init__(self, sender: Sender, copies: LeasedCopies) -> None:
        self.counts = LeaseCounts()
        self._sender, self._copies = sender, copies
        self._leases: dict[int, DirectoryLease] = {}
        self._due_ms: int | None = None  #: when `run_timers` must next run, if at all

    def lease(self, shard: int, ttl_ms: int) -> DirectoryLease:
        """Return a shard's lease, creating it with the duration `ttl_ms` if necessary.

        All caches share the lease, so the first caller determines its duration.
        """
        lease = self._leases.get(shard)
        if lease is None:
            lease = self._leases[shard] = DirectoryLease(shard, ttl_ms)
        return lease

    def when_live(self, lease: DirectoryLease, ask: Call, run: Callable[[], None]) -> None:
        """Call `run` once the lease is valid, or fail `ask` if it cannot be obtained."""
        now = self._sender.lease_clock()
        is_asked = any(_deadline_after(lease, renewal.sent_ms) > now for renewal in lease.renewals)
        if not lease.waiting:
            self.counts.lapses += lease.joined
        lease.waiting.append((ask, run))
        if not is_asked and not lease.joining:
            self._schedule(lease, now)

    def suspend(self, lease: DirectoryLease) -> None:
        """Stop serving cached copies from a shard until the lease on them has been renewed.

        Call this when a response from the leader shows that the lease may no longer be valid.
        """
        lease.deadline_ms = 0
        self._renew_soon(lease)

    def close(self) -> None:
        """Give up all leases, so that other clients' writes do not wait for them to expire."""
        now = self._sender.lease_clock()
        for lease in self._leases.values():
            live, lease.deadline_ms, lease.look_ms = lease.is_live(now), 0, None
            self._forget_renewals(lease)
            if live:
                self._leave(lease.shard)

    def _leave(self, shard: int) -> None:
        self._sender.send(lambda seq: p.LeaveCache(seq, shard))

    def end(self) -> None:
        """Invalidate all leases because the session has ended."""
        for lease in self._leases.values():
            lease.deadline_ms = 0
            lease.waiting.clear()

    # --- timers ---------------------------------------------------------------------------

    def due_ms(self) -> int | None:
        """Return the time at which `run_timers` must next run, or None."""
        return self._due_ms

    def run_timers(self) -> None:
        """Obtain the leases that requests are waiting for, and renew those that are in use."""
        if self._due_ms is None or (now := self._sender.lease_clock()) < self._due_ms:
            return
        self._due_ms = None
        for lease in self._leases.values():
            if lease.look_ms is not None and now >= lease.look_ms:
                lease.look_ms = None
                self._maintain(lease, now)
            if lease.look_ms is not None:
                self._schedule(lease, lease.look_ms)

    def _maintain(self, lease: DirectoryLease, now: int) -> None:
        if lease.joining:
            return
        if not lease.joined:
            if lease.waiting or lease.urgent:
                self._join(lease)
        elif lease.used or lease.waiting or lease.urgent:
            self._renew(lease, now)
        elif lease.is_live(now):
            lease.look_ms = now + lease.ttl_ms // RENEWALS_PER_TTL

    def _schedule(self, lease: DirectoryLease, due_ms: int) -> None:
        lease.look_ms = due_ms if lease.look_ms is None else min(due_ms, lease.look_ms)
        if self._due_ms is None or due_ms < self._due_ms:
            self._due_ms = due_ms

    def _renew_soon(self, lease: DirectoryLease) -> None:
        lease.urgent = True
        self._schedule(lease, self._sender.lease_clock())

    # --- leader messages ------------------------------------------------------------------

    def on_invalidated(self, answer: p.Invalidated) -> None:
        """Apply an invalidation from a leader, then acknowledge it."""
        lease = self._leases.get(answer.shard)
        if lease is None or answer.term < lease.term:
            return  # from a deposed leader, which needs no acknowledgement
        self.observe_term(lease, answer.term)
        self.counts.invalidations += 1
        self._copies.apply_invalidation(lease, answer)
        self._acknowledge(lease, answer.number)

    def observe_term(self, lease: DirectoryLease, term: int) -> None:
        """Handle a leader change if `term` is newer than the lease's term.

        The new leader does not track existing copies, so all of them are dropped before this
        session acknowledges the new term.
        """
        if term <= lease.term:
            return
        lease.deadline_ms = 0  # must come first, because other threads read concurrently
        lease.term, lease.seen = term, 0
        lease.generation += 1
        self.counts.terms += 1
        self._forget_renewals(lease)
        self._copies.leave_term(lease)
        if lease.joined:
            self._renew_soon(lease)  # the new leader blocks writes until this session renews

    def resynced(self, shard: int, term: int) -> None:
        """Renew a shard's lease after a leader change or possible message loss."""
        lease = self._leases.get(shard)
        if lease is not None and term >= lease.term:
            self.observe_term(lease, term)
            self._renew_if_active(lease)

    def resumed(self) -> None:
        """Renew all leases after a reconnect, since messages may have been lost."""
        for lease in self._leases.values():
            self._renew_if_active(lease)

    def _renew_if_active(self, lease: DirectoryLease) -> None:
        """Renew an active lease. The response lists all copies invalidated in the meantime."""
        if lease.joined and (lease.waiting or lease.is_live(self._sender.lease_clock())):
            self._renew_soon(lease)

    def _acknowledge(self, lease: DirectoryLease, number: int) -> None:
        lease.seen = max(lease.seen, number)
        if lease.seeing:
            self._sender.forget(lease.seeing)  # acknowledgements are cumulative
        shard, term, seen = lease.shard, lease.term, lease.seen

        def seen_by_all(_: object) -> None:
            lease.seeing = 0

        lease.seeing = self._sender.send(
            lambda seq: p.SeeInvalidated(seq, shard, term, seen), seen_by_all, seen_by_all
        )

    # --- joining and renewing -------------------------------------------------------------

    def _join(self, lease: DirectoryLease) -> None:
        lease.joining = True
        shard, ttl_ms = lease.shard, lease.ttl_ms

        def joined(value: Any) -> None:
            lease.epoch, lease.ttl_ms = value
            lease.joining, lease.joined = False, True
            lease.generation += 1
            self._renew_soon(lease)

        def refused(error: RaftMQError) -> None:
            lease.joining = False
            self._fail(lease, error)

        self._sender.send(lambda seq: p.JoinCache(seq, shard, ttl_ms), joined, refused)

    def _renew(self, lease: DirectoryLease, now: int) -> None:
        for renewal in [
            each for each in lease.renewals if _deadline_after(lease, each.sent_ms) <= now
        ]:
            lease.renewals.remove(renewal)  # too old to extend the deadline
            self._sender.forget(renewal.seq)
        lease.used = lease.urgent = False
        lease.look_ms = now + lease.ttl_ms // RENEWALS_PER_TTL
        self.counts.renewals += 1
        renewal = CacheRenewal(now)
        lease.renewals.append(renewal)
        shard, term, epoch, seen = lease.shard, lease.term, lease.epoch, lease.seen

        def refused(error: RaftMQError) -> None:
            lease.renewals.remove(renewal)
            self._fail(lease, error)

        renewal.seq = self._sender.send(
            lambda seq: p.RenewCache(seq, shard, term, epoch, seen),
            lambda value: self._on_renewal_response(lease, renewal, value),
            refused,
        )

    def _on_renewal_response(
        self, lease: DirectoryLease, renewal: CacheRenewal, value: Any
    ) -> None:
        lease.renewals.remove(renewal)
        told = None if value is None else Renewed(*value)
        # the leader gave no decision, or has since been replaced
        if told is None or told.term < lease.term:
            lease.urgent = True
            self._schedule(lease, self._sender.lease_clock() + RETRY_RENEWAL_MS)
        elif told.lease in (CacheLease.FENCED, CacheLease.UNKNOWN):
            self._on_fenced(lease, told.as_of, known=told.lease == CacheLease.FENCED)
        elif told.lease == CacheLease.TERM or told.term != lease.term:
            self.observe_term(lease, told.term)
            self._renew_soon(lease)
        else:
            self._extend(lease, renewal, told)

    def _extend(self, lease: DirectoryLease, renewal: CacheRenewal, told: Renewed) -> None:
        self._copies.apply_invalidation(
            lease, told
        )  # apply invalidations before extending the deadline
        if told.number > lease.seen:
            self._acknowledge(lease, told.number)
        lease.deadline_ms = max(lease.deadline_ms, _deadline_after(lease, renewal.sent_ms))
        if not lease.is_live(self._sender.lease_clock()):
            if lease.waiting:
                self._renew_soon(lease)
            return
        waiting, lease.waiting = lease.waiting, []
        for ask, run in waiting:
            if not ask.done:
                run()

    def _on_fenced(self, lease: DirectoryLease, as_of: int, *, known: bool) -> None:
        """Handle a lease that the leader has revoked.

        Other sessions may now own the keys that this session owned. `known` is true if the leader
        still has a record of this session.
        """
        lease.deadline_ms = 0
        lease.joined = False
        lease.generation += 1
        self._forget_renewals(lease)
        self.counts.fencings += known
        self._copies.lose_ownership(lease, as_of)
        if not known:
            lease.seen = 0
            self._copies.leave_term(lease)
        self._renew_soon(lease)

    def _forget_renewals(self, lease: DirectoryLease) -> None:
        renewals, lease.renewals = lease.renewals, []
        for renewal in renewals:
            self._sender.forget(renewal.seq)

    @staticmethod
    def _fail(lease: DirectoryLease, error: RaftMQError) -> None:
        waiting, lease.waiting = lease.waiting, []
        for ask, _ in waiting:
            ask.fail(error)


def _deadline_after(lease: DirectoryLease, sent_ms: int) -> int:
    """Return the deadline guaranteed by a successful renewal that was sent at `sent_ms`."""
    return sent_ms + lease.ttl_ms * 99 // 100 - MARGIN_MS
