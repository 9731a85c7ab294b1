"""The state machine for a session's lock requests and holds.

The requests of one owner for one lock are processed in sequence:

    QUEUED --> LEASE --lease open--> SENT --WAITING--> WAITING --GRANTED--> settled: a hold
       ^                              |\\                 |  \\                  ^
       |                              | \\---GRANTED---------+--lease late--> LATE (until renewed)
       |                              |                   |                  |
       +----- the lease is gone ------+-------------------+------------------+
              BUSY, TIMEOUT, DEADLOCK, a rejection --> settled: an error

A caller may abandon a request at any time without leaking a lock. The client keeps resending it
until the cluster responds, and then cancels the wait or releases the grant before it sends the
owner's next request for that lock. A notification about a request may arrive before the response,
twice, or never; `RequestPoller` polls to cover the last case. Notifications that do not match the
request's stage are ignored.

A release never waits for the lock, and its caller need not wait for the response. `PendingReleases`
decides which requests may follow it immediately.

A grant counts only while its lease is guaranteed to exist. All methods run on the I/O thread.
"""

from collections.abc import Collection, Iterable
from dataclasses import dataclass, field
from typing import Any

from broker.client.locks import errors
from broker.client.locks.calls import (
    Acquire,
    Convert,
    HeldLock,
    Key,
    Lease,
    LockRequest,
    Release,
    Stage,
)
from broker.client.locks.leases import Leases
from broker.client.locks.releases import PendingReleases
from broker.client.locks.request_poller import RequestPoller
from broker.client.session.core import MessageHandlers, SessionComponent
from broker.client.session.sender import Sender
from broker.errors import ClientClosed, NotFound, PreconditionFailed, RaftMQError
from broker.protocol import CancelLock, LockNews, Welcome
from broker.wire.locks import LockOutcome, Mode


@dataclass(slots=True, eq=False)
class _OwnerQueue:
    """One owner's current grant and pending requests for one lock."""

    key: Key
    hold: HeldLock | None = None
    requests: list[LockRequest | Release] = field(default_factory=list)
    """Pending requests in order. The first is in progress or blocked by `PendingReleases`.

    A `Release` is removed from the list as soon as it is sent.
    """

    def put_next(self, request: LockRequest | Release) -> None:
        """Insert a request so that it runs next, after the request in progress if there is one."""
        is_busy = bool(self.requests) and self.requests[0].stage is not Stage.QUEUED
        self.requests.insert(1 if is_busy else 0, request)

    def next_to_begin(self) -> LockRequest | Release | None:
        """Return the next request to start, or None if there is none or one is in progress.

        Releases go first, because other requests may be blocked on them (see `PendingReleases`),
        and a release queued behind such a request would never be sent.
        """
        if not self.requests or self.requests[0].stage is not Stage.QUEUED:
            return None
        for request in self.requests:
            if isinstance(request, Release):
                return request
        return self.requests[0]


class LockRequests(SessionComponent):
    """Session component that acquires, maintains and releases locks."""

    def __init__(self, sender: Sender) -> None:
        self.is_dormant = True
        self.session = 0
        self.now_ms = sender.lease_clock
        self.error: RaftMQError | None = None  #: set once the session has ended
        self._sender = sender
        self.leases = Leases(sender, self)
        self._owner_queues: dict[Key, _OwnerQueue] = {}
        #: Requests and holds by sequence number, which is how the cluster identifies them.
        self._by_seq: dict[int, LockRequest | HeldLock] = {}
        self._releases = PendingReleases()
        self._checks = RequestPoller(sender, self._open_requests, self._on_polled_status)

    def __len__(self) -> int:
        """Return the number of (owner, lock) pairs being tracked."""
        return len(self._owner_queues)

    # --- application calls ----------------------------------------------------------------

    def add(self, request: LockRequest | Release) -> None:
        """Queue a request behind the same owner's earlier requests for the same lock."""
        if self.error is not None:
            request.fail(self.error)
            return
        self.is_dormant = False
        place = self._owner_queues.get(request.key)
        if place is None:
            place = self._owner_queues[request.key] = _OwnerQueue(request.key)
        if isinstance(request, Release):
            self._releases.add(request)
            place.put_next(request)
        else:
            place.requests.append(request)
        self._begin_next(place)

    def drop(self, request: LockRequest) -> None:
        """Abandon a request at any stage and roll back its effects. Idempotent."""
        if request.dropped or self.error is not None:
            return
        request.dropped = True
        match request.stage:
            case Stage.QUEUED | Stage.LEASE:
                self._settle(request)
            case Stage.WAITING:
                self._cancel(request)
            case Stage.LATE:
                self._roll_back_grant(request)
                self._settle(request)
            case Stage.SETTLED:
                self._roll_back_grant(request)
            case Stage.SENT:
                pass  # the response determines what to roll back

    def calls(self) -> list[LockRequest | Release]:
        """Return all pending requests, except releases that have already been sent."""
        return [
            each for place in list(self._owner_queues.values()) for each in list(place.requests)
        ]

    def close(self) -> None:
        """Release all locks. Releases that were already sent still receive their responses."""
        if self.error is not None:
            return
        self.error = ClientClosed(f"the client is closed: {errors.CLOSED}")
        for entry in self._by_seq.values():
            if not isinstance(entry, HeldLock) and entry.stage is Stage.SENT:
                self._sender.forget(entry.seq)  # even if applied later, it ends with its lease
        self.leases.close_all()
        self._end(errors.CLOSED, [each for each in self.calls() if not isinstance(each, Release)])

    def fail(self, error: RaftMQError) -> None:
        """Mark all locks as lost, because the ended session can no longer renew their leases."""
        requests = self.calls()
        if self.error is None:
            self.error = error
            if not isinstance(error, ClientClosed):
                for hold in self._holds():
                    hold.lost = errors.session_ended_reason(error)
                    hold.notify(hold.lost)
        self._end(str(error), requests)

    def after_fork(self, error: RaftMQError) -> None:
        """Mark all locks as not held in a forked child, because they belong to the parent."""
        self.error = error
        for hold in self._holds():
            hold.inherited, hold.lost = True, errors.INHERITED
        self._owner_queues.clear()
        self._releases.clear()

    def _end(self, reason: str, requests: Iterable[LockRequest | Release]) -> None:
        assert self.error is not None
        for hold in self._holds():
            hold.lost = hold.lost or reason
        self._by_seq.clear()
        self._releases.clear()
        for request in requests:
            request.stage = Stage.SETTLED
            request.fail(self.error)

    def _holds(self) -> list[HeldLock]:
        return [place.hold for place in list(self._owner_queues.values()) if place.hold is not None]

    # --- session hooks --------------------------------------------------------------------

    def message_handlers(self) -> MessageHandlers:
        return {LockNews: self.on_notification}

    def on_welcome(self, welcome: Welcome) -> None:
        self.session = welcome.session

    def due_ms(self, in_service: bool) -> int | None:
        """Return the time at which the next renewal or poll is due, or None."""
        renewal = self.leases.due_ms()
        check = self._checks.due_ms() if in_service else None
        if renewal is None or check is None:
            return check if renewal is None else renewal
        return min(renewal, check)

    def finish_turn(self, in_service: bool) -> None:
        """Renew leases, report overdue ones and poll the status of requests."""
        if self.error is None:
            self.leases.run_timers(in_service)
            if in_service:
                self._checks.send_due_polls()

    def resumed(self, *, moved: bool = False) -> None:
        """Renew leases and poll lock requests after a reconnect, in case messages were lost."""
        self._renew_and_poll(None)

    def on_resync(self, shard: int, term: int) -> None:
        """Renew leases and poll lock requests on a shard whose messages may have been lost."""
        self._renew_and_poll(shard)

    def _renew_and_poll(self, shard: int | None) -> None:
        now = self.now_ms()
        for lease in self.leases.renew_all_soon(shard):
            self._checks.schedule(lease.domain, now)

    def on_notification(self, answer: LockNews) -> None:
        """Handle a notification that a request was granted or has ended."""
        entry = self._by_seq.get(answer.request)
        if isinstance(entry, LockRequest) and entry.stage is Stage.SENT:
            self._sender.forget(entry.seq)  # the notification supersedes the response
        self._update(entry, answer.outcome, answer.token, answer.cycle)

    def _on_polled_status(self, seq: int, outcome: int, token: int, cycle: Any) -> None:
        """Update a lock request or held lock with the status that a poll returned."""
        entry = self._by_seq.get(seq)
        if isinstance(entry, HeldLock) and (
            not entry.acquires or self._owner_queues[entry.key].requests
        ):
            return  # the owner is releasing or converting the hold
        self._update(entry, outcome, token, cycle)

    def _update(
        self, entry: LockRequest | HeldLock | None, outcome: int, token: int, cycle: Any
    ) -> None:
        if isinstance(entry, HeldLock):
            if outcome not in (LockOutcome.GRANTED, LockOutcome.WAITING):
                self._mark_lost(entry, errors.loss_reason(outcome))
        elif entry is not None:
            self._handle_outcome(entry, outcome, token, cycle)

    def _open_requests(self, domains: Collection[str]) -> tuple[dict[str, list[int]], set[str]]:
        """Return the held locks and waiting requests whose status must be polled.

        The result is their sequence numbers by domain, and the set of domains in which a request is
        waiting.
        """
        seqs: dict[str, list[int]] = {}
        waiting: set[str] = set()
        for seq, entry in self._by_seq.items():
            domain = entry.key[0]
            if domain not in domains:
                continue
            if not isinstance(entry, HeldLock):
                if entry.stage is not Stage.WAITING:
                    continue
                waiting.add(domain)
            seqs.setdefault(domain, []).append(seq)
        return seqs, waiting

    # --- lease events ---------------------------------------------------------------------

    def lease_opened(self, lease: Lease) -> None:
        for request in list(lease.requests):
            if request.stage is Stage.LEASE:
                self._send(request)

    def lease_refused(self, lease: Lease, error: RaftMQError) -> None:
        for request in list(lease.requests):
            if request.stage is Stage.LEASE:
                self._settle(request, error)

    def lease_gone(self, lease: Lease) -> None:
        for hold in list(lease.holds):
            self._mark_lost(hold, errors.LEASE_EXPIRED)
        for request in list(lease.requests):
            if request.stage in (Stage.WAITING, Stage.LATE):
                self._lease_ended(request)

    def lease_late(self, lease: Lease) -> None:
        for hold in list(lease.holds):
            hold.notify(errors.overdue_reason(lease.ttl_ms))

    def lease_recovered(self, lease: Lease) -> None:
        for request in self.calls():
            if (
                not isinstance(request, Release)
                and request.stage is Stage.LATE
                and request.lease is lease
            ):
                self._settle(request)

    # --- sending requests -----------------------------------------------------------------

    def _begin_next(self, place: _OwnerQueue) -> None:
        """Start an owner's queued requests for a lock in order, until a request has to wait."""
        requests = place.requests
        while (request := place.next_to_begin()) is not None:
            if isinstance(request, Release):
                requests.remove(request)
                self._release(request)
            elif self._releases.block_if_needed(request):
                return
            elif isinstance(request, Acquire):
                self._start_acquire(place, request)
            elif (error := _ended_hold_error(request.hold)) is None:
                self._send(request)
            else:
                del requests[0]
                request.stage = Stage.SETTLED
                request.fail(error)
        if not requests and place.hold is None:
            self._owner_queues.pop(place.key, None)

    def _start_acquire(self, place: _OwnerQueue, request: Acquire) -> None:
        """Assign a lease to an acquire request, and send the request once the lease is open.

        If the owner already holds the lock, the request uses the existing lease.
        """
        if place.hold is not None:
            lease = place.hold.lease
        else:
            lease = self.leases.lease(request.spec.domain, request.spec.ttl_ms)
        request.lease = lease
        lease.requests[request] = None
        request.stage = Stage.LEASE
        if lease.open:
            self._send(request)

    def _send(self, request: LockRequest) -> None:
        request.sent_ms, request.stage = self.now_ms(), Stage.SENT
        request.seq = self._sender.send(
            request.operation,
            lambda value: self._on_response(request, value),
            lambda error: self._on_rejected(request, error),
        )
        self._by_seq[request.seq] = request

    # --- releases -------------------------------------------------------------------------

    def _release(self, release: Release) -> None:
        """Send a release, unless the acquisition is already released or the hold has ended."""
        acquire, hold = release.acquire, release.hold
        error = _ended_hold_error(hold)
        if acquire.released:
            release.resolve()
        elif error is not None:
            release.fail(error)
        else:
            acquire.released = True
            hold.acquires -= 1
            self._sender.send(
                release.operation,
                lambda value: self._on_released(release, value),
                lambda refusal: self._on_release_rejected(release, refusal),
                call=release,
            )
            return
        self._release_done(release)

    def _on_released(self, release: Release, value: Any) -> None:
        left, _ = value
        if not left:
            self._free(release.hold)
        self._release_done(release)

    def _on_release_rejected(self, release: Release, error: RaftMQError) -> None:
        if isinstance(error, PreconditionFailed | NotFound):
            self._mark_lost(release.hold, f"the cluster rejected the release: {error}")
            error = errors.lost(release.hold)
        release.fail(error)
        self._release_done(release)

    def _release_done(self, release: Release) -> None:
        for key in self._releases.done(release):
            place = self._owner_queues.get(key)
            if place is not None:
                self._begin_next(place)

    def _free(self, hold: HeldLock) -> None:
        """Remove a hold after its last acquisition has been released."""
        if not (hold.lost or hold.over):
            hold.over = True
            self._remove_hold(hold)

    # --- responses and notifications ------------------------------------------------------

    def _on_response(self, request: LockRequest, value: Any) -> None:
        outcome, token, _, cycle = value
        if isinstance(request, Acquire) and request.lease is not None and not request.lease.late:
            request.lease.extend(request.sent_ms)
        self._handle_outcome(request, outcome, token, cycle)

    def _on_rejected(self, request: LockRequest, error: RaftMQError) -> None:
        if isinstance(request, Acquire) and isinstance(error, NotFound):
            lease = request.lease
            assert lease is not None
            self.leases.handle_missing(lease)
            self._lease_ended(request)
            return
        if isinstance(request, Convert):
            self._checks.schedule(request.key[0], self.now_ms())  # the hold may have ended
        self._settle(request, error)

    def _handle_outcome(self, request: LockRequest, outcome: int, token: int, cycle: Any) -> None:
        if self.error is not None:
            return
        if request.lease is None or request.lease.gone:
            self._lease_ended(request)
            return
        if isinstance(request, Convert) and request.hold.lost:
            self._settle(request, errors.lost(request.hold))  # the loss supersedes this outcome
            return
        match outcome:
            case LockOutcome.WAITING:
                if request.stage is Stage.SENT:
                    request.stage = Stage.WAITING
                    self._checks.waits(request.key[0])
                    if request.dropped:
                        self._cancel(request)
            case LockOutcome.GRANTED:
                self._on_granted(request, token)
            case LockOutcome.BUSY:
                self._settle(request, errors.busy_error(request))
            case LockOutcome.TIMEOUT | LockOutcome.CANCELLED:
                self._settle(request, errors.lock_timeout_error(request, None, unanswered=False))
            case LockOutcome.DEADLOCK:
                self._settle(request, errors.deadlock_error(request.key, cycle, self.session))
            case LockOutcome.UNKNOWN if isinstance(request, Convert):
                # the cluster has no record of the request, so it was not applied
                self._retry(request)
            case _:
                self._lease_ended(request)

    def _on_granted(self, request: LockRequest, token: int) -> None:
        self._by_seq.pop(request.seq, None)
        if isinstance(request, Convert):
            hold = request.hold
            if token != hold.token:
                self._by_seq.pop(hold.seq, None)
                hold.token, hold.seq = token, request.seq
                self._by_seq[request.seq] = hold
            hold.mode = request.mode
        else:
            hold = request.hold = self._hold_for(request, token)
            hold.acquires += 1
        if request.dropped:
            self._roll_back_grant(request)
            self._settle(request)
        elif hold.lease.is_live(self.now_ms()):
            self._settle(request)
        else:
            request.stage = Stage.LATE
            self.leases.await_recovery(hold.lease)

    def _hold_for(self, request: Acquire, token: int) -> HeldLock:
        """Return the hold for a grant, reusing the owner's existing one if the token matches."""
        place = self._owner_queues[request.key]
        hold = place.hold
        if hold is not None and hold.token != token:
            if hold.acquires:
                # a new token implies that the old hold ended
                self._mark_lost(hold, errors.LEASE_EXPIRED)
            else:
                self._free(hold)  # its release was applied, but that response is still to come
            hold = None
        if hold is None:
            assert request.lease is not None
            hold = HeldLock(request.key, request.lease, request.spec.mode, token, request.seq)
            request.lease.holds[hold] = None
            place.hold = hold
            self._by_seq[request.seq] = hold
            self._checks.schedule_for_holder(request.key[0])
        return hold

    def _settle(self, request: LockRequest, error: RaftMQError | None = None) -> None:
        """Complete a lock request with its grant or `error`, and start the owner's next request."""
        if self._by_seq.get(request.seq) is request:
            del self._by_seq[request.seq]
        self._leave_lease(request)
        request.stage = Stage.SETTLED
        if error is None and request.dropped:
            error = ClientClosed("the caller abandoned the request")
        place = self._owner_queues.get(request.key)
        if place is not None and request in place.requests:
            place.requests.remove(request)
        if error is not None:
            request.fail(error)
        else:
            assert request.hold is not None
            if isinstance(request, Acquire) and request.listener is not None:
                request.hold.listeners.append(request.listener)
            request.resolve(request.hold)
        if place is not None:
            self._begin_next(place)

    def _leave_lease(self, request: LockRequest) -> None:
        if isinstance(request, Acquire) and request.lease is not None:
            request.lease.requests.pop(request, None)
            self.leases.left(request.lease)

    def _lease_ended(self, request: LockRequest) -> None:
        """Handle a request whose lease ended: retry an acquisition, or fail a conversion."""
        if isinstance(request, Convert):
            self._mark_lost(request.hold, errors.LEASE_EXPIRED)
            if request.stage is not Stage.SETTLED:
                self._settle(request, errors.lost(request.hold))
        else:
            self._retry(request)

    def _retry(self, request: LockRequest) -> None:
        if self._by_seq.get(request.seq) is request:
            del self._by_seq[request.seq]
        self._leave_lease(request)
        if request.dropped:
            self._settle(request)
        elif request.ends_ms is not None and self.now_ms() >= request.ends_ms:
            self._settle(request, errors.lock_timeout_error(request, None, unanswered=False))
        else:
            request.stage = Stage.QUEUED
            self._begin_next(self._owner_queues[request.key])

    def _cancel(self, request: LockRequest) -> None:
        sent = request.seq

        def on_response(value: Any) -> None:
            if request.stage is not Stage.WAITING or request.seq != sent:
                return  # a notification has resolved it in the meantime
            outcome, token, _, cycle = value
            if outcome == LockOutcome.GRANTED:
                self._handle_outcome(request, outcome, token, cycle)
            else:
                self._settle(request)

        gone = (LockOutcome.UNKNOWN, 0, 0, None)
        domain = request.key[0]
        self._sender.send(
            lambda seq: CancelLock(seq, domain, sent), on_response, lambda _: on_response(gone)
        )

    def _roll_back_grant(self, request: LockRequest) -> None:
        """Roll back the grant of an abandoned request, ahead of the owner's next request."""
        hold = request.hold
        if isinstance(request, Acquire):
            if hold is not None:
                self.add(Release(request, hold))
        elif request.mode is Mode.EXCLUSIVE and request.hold.mode is Mode.EXCLUSIVE:
            place = self._owner_queues.get(request.key)
            if place is not None:
                place.put_next(Convert(request.hold, Mode.SHARED))
                self._begin_next(place)

    def _mark_lost(self, hold: HeldLock, reason: str) -> None:
        """Mark a hold as lost, notify its listeners and fail any waiting conversion."""
        if hold.lost or hold.over:
            return
        hold.lost = reason
        self._remove_hold(hold)
        hold.notify(reason)
        place = self._owner_queues.get(hold.key)
        if place is not None and place.requests:
            request = place.requests[0]
            if isinstance(request, Convert) and request.stage in (Stage.WAITING, Stage.LATE):
                self._settle(request, errors.lost(hold))

    def _remove_hold(self, hold: HeldLock) -> None:
        self._by_seq.pop(hold.seq, None)
        hold.lease.holds.pop(hold, None)
        self.leases.left(hold.lease)
        place = self._owner_queues.get(hold.key)
        if place is not None and place.hold is hold:
            place.hold = None
            if not place.requests:
                del self._owner_queues[place.key]


def _ended_hold_error(hold: HeldLock) -> RaftMQError | None:
    """Return the error for using a lost or released hold, or None if it is still active."""
    if hold.lost:
        return errors.lost(hold)
    return errors.not_holder_error(hold.key) if hold.over else None
