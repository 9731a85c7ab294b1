"""`LockRequests`: what a session's owners hold and request, and the operations for that.

    the requests of one owner for one lock, one after the other:

    QUEUED --> LEASE --lease open--> SENT --WAITING--> WAITING --GRANTED--> settled: a hold
       ^                              |\\                 |  \\                  ^
       |                              | \\---GRANTED---------+--lease late--> LATE (it is back)
       |                              |                   |                  |
       +----- the lease is gone ------+-------------------+------------------+
              BUSY, TIMEOUT, DEADLOCK, a refusal --> settled: an error

A caller may give up at any time, and nothing stays behind. The client repeats a dropped request
until the cluster answers. Then it cancels the wait, or gives the grant back, before it sends the
owner's next request for that lock. News of a request may come before its answer, twice, or never;
in the last case `RequestChecks` asks for it. News that does not fit the stage is ignored.

A release never waits for the lock, and its caller need not wait for the answer. `Releases` decides
which requests may follow at once.

A grant counts only while its lease certainly exists. The session's thread calls these methods.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable
from dataclasses import dataclass, field
from typing import Any

from broker.client.locks import errors
from broker.client.locks.calls import (
    Acquire,
    Convert,
    Hold,
    Key,
    Lease,
    LockRequest,
    Release,
    Stage,
)
from broker.client.locks.leases import Leases
from broker.client.locks.releases import Releases
from broker.client.locks.request_checks import RequestChecks
from broker.client.session.core import Part, Takers
from broker.client.session.sender import Sender
from broker.errors import ClientClosed, NotFound, PreconditionFailed, RaftMQError
from broker.protocol import CancelLock, LockNews, Welcome
from broker.wire.locks import LockOutcome, Mode


@dataclass(slots=True, eq=False)
class _Place:
    """One owner at one lock."""

    key: Key
    hold: Hold | None = None
    requests: list[LockRequest | Release] = field(default_factory=list)
    """Requests, one after the other: the first one is under way, or waits for `Releases`. A
    `Release` leaves the list when it is sent."""

    def put_next(self, request: LockRequest | Release) -> None:
        """Let this request be the next one, after that under way."""
        is_busy = bool(self.requests) and self.requests[0].stage is not Stage.QUEUED
        self.requests.insert(1 if is_busy else 0, request)

    def next_to_begin(self) -> LockRequest | Release | None:
        """The request that may begin now; None: there is none, or one is under way.

        Releases go first: the other requests may wait for them (`Releases`), so a release behind
        such a request would never be sent.
        """
        if not self.requests or self.requests[0].stage is not Stage.QUEUED:
            return None
        for request in self.requests:
            if isinstance(request, Release):
                return request
        return self.requests[0]


class LockRequests(Part):
    """The part of a session that acquires, keeps and releases locks."""

    def __init__(self, sender: Sender) -> None:
        self.session = 0
        self.now_ms = sender.lease_clock
        self.error: RaftMQError | None = None  #: the session is over
        self._sender = sender
        self.leases = Leases(sender, self)
        self._places: dict[Key, _Place] = {}
        #: by the seq of the operation, by which the cluster names them
        self._by_seq: dict[int, LockRequest | Hold] = {}
        self._releases = Releases()
        self._checks = RequestChecks(sender, self._open_requests, self._checked)

    def __len__(self) -> int:
        """The number of places: pairs of an owner and a lock."""
        return len(self._places)

    # --- calls of the application ---------------------------------------------------------

    def add(self, request: LockRequest | Release) -> None:
        """Send a request, after the earlier ones of the same owner for the same lock."""
        if self.error is not None:
            request.fail(self.error)
            return
        place = self._places.get(request.key)
        if place is None:
            place = self._places[request.key] = _Place(request.key)
        if isinstance(request, Release):
            self._releases.add(request)
            place.put_next(request)
        else:
            place.requests.append(request)
        self._begin_next(place)

    def drop(self, request: LockRequest) -> None:
        """The caller no longer wants this. May be called at any stage, also several times."""
        if request.dropped or self.error is not None:
            return
        request.dropped = True
        match request.stage:
            case Stage.QUEUED | Stage.LEASE:
                self._settle(request)
            case Stage.WAITING:
                self._cancel(request)
            case Stage.LATE:
                self._give_back(request)
                self._settle(request)
            case Stage.SETTLED:
                self._give_back(request)
            case Stage.SENT:
                pass  # its answer shows what must be undone

    def calls(self) -> list[LockRequest | Release]:
        """All requests that are not settled, without the releases that were sent."""
        return [each for place in list(self._places.values()) for each in list(place.requests)]

    def close(self) -> None:
        """Release all locks. Releases that were sent before still get their answers."""
        if self.error is not None:
            return
        self.error = ClientClosed(f"the client is closed: {errors.CLOSED}")
        for entry in self._by_seq.values():
            if not isinstance(entry, Hold) and entry.stage is Stage.SENT:
                self._sender.forget(entry.seq)  # it ends with its lease, even if it is done later
        self.leases.close_all()
        self._end(errors.CLOSED, [each for each in self.calls() if not isinstance(each, Release)])

    def fail(self, error: RaftMQError) -> None:
        """The session is over. Nothing renews its leases any more, so all locks are lost."""
        requests = self.calls()
        if self.error is None:
            self.error = error
            if not isinstance(error, ClientClosed):
                for hold in self._holds():
                    hold.lost = errors.session_over(error)
                    hold.notify(hold.lost)
        self._end(str(error), requests)

    def forked(self, error: RaftMQError) -> None:
        """This process is a forked child: all locks belong to the parent."""
        self.error = error
        for hold in self._holds():
            hold.inherited, hold.lost = True, errors.INHERITED
        self._places.clear()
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

    def _holds(self) -> list[Hold]:
        return [place.hold for place in list(self._places.values()) if place.hold is not None]

    # --- turns ----------------------------------------------------------------------------

    def takers(self) -> Takers:
        return {LockNews: self.news}

    def welcomed(self, welcome: Welcome) -> None:
        self.session = welcome.session

    def due_ms(self, in_service: bool) -> int | None:
        """When `finish_turn` has something to do, even if no message comes."""
        renewal = self.leases.due_ms()
        check = self._checks.due_ms() if in_service else None
        if renewal is None or check is None:
            return check if renewal is None else renewal
        return min(renewal, check)

    def finish_turn(self, in_service: bool) -> None:
        """Renew leases, ask about requests, and report late leases."""
        if self.error is None:
            self.leases.beat(in_service)
            if in_service:
                self._checks.beat()

    def resumed(self, *, moved: bool = False) -> None:
        """The session has a new link: news may have been lost with the old one."""
        self._ask_anew(None)

    def resynced(self, shard: int, term: int) -> None:
        """The same for one shard, which may have a new leader."""
        self._ask_anew(shard)

    def _ask_anew(self, shard: int | None) -> None:
        now = self.now_ms()
        for lease in self.leases.renew_all_soon(shard):
            self._checks.at(lease.domain, now)

    def news(self, answer: LockNews) -> None:
        """The cluster says that a request was granted or has ended."""
        entry = self._by_seq.get(answer.request)
        if isinstance(entry, LockRequest) and entry.stage is Stage.SENT:
            self._sender.forget(entry.seq)  # the news says more than its own answer
        self._update(entry, answer.outcome, answer.token, answer.cycle)

    def _checked(self, seq: int, outcome: int, token: int, cycle: Any) -> None:
        """The answer of the cluster to a question about a request."""
        entry = self._by_seq.get(seq)
        if isinstance(entry, Hold) and (not entry.acquires or self._places[entry.key].requests):
            return  # the owner is releasing or changing it
        self._update(entry, outcome, token, cycle)

    def _update(
        self, entry: LockRequest | Hold | None, outcome: int, token: int, cycle: Any
    ) -> None:
        if isinstance(entry, Hold):
            if outcome not in (LockOutcome.GRANTED, LockOutcome.WAITING):
                self._lose(entry, errors.reason_of(outcome))
        elif entry is not None:
            self._handle_outcome(entry, outcome, token, cycle)

    def _open_requests(self, domains: Collection[str]) -> tuple[dict[str, list[int]], set[str]]:
        """The holds and waits by domain, and the domains that have waits."""
        seqs: dict[str, list[int]] = {}
        waiting: set[str] = set()
        for seq, entry in self._by_seq.items():
            domain = entry.key[0]
            if domain not in domains:
                continue
            if not isinstance(entry, Hold):
                if entry.stage is not Stage.WAITING:
                    continue
                waiting.add(domain)
            seqs.setdefault(domain, []).append(seq)
        return seqs, waiting

    # --- events of leases -----------------------------------------------------------------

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
            self._lose(hold, errors.LEASE_RAN_OUT)
        for request in list(lease.requests):
            if request.stage in (Stage.WAITING, Stage.LATE):
                self._lease_ended(request)

    def lease_late(self, lease: Lease) -> None:
        for hold in list(lease.holds):
            hold.notify(errors.late_text(lease.ttl_ms))

    def lease_back(self, lease: Lease) -> None:
        for request in self.calls():
            if (
                not isinstance(request, Release)
                and request.stage is Stage.LATE
                and request.lease is lease
            ):
                self._settle(request)

    # --- sending requests -----------------------------------------------------------------

    def _begin_next(self, place: _Place) -> None:
        """Begin the owner's next requests for a lock, as far as they need not wait."""
        requests = place.requests
        while (request := place.next_to_begin()) is not None:
            if isinstance(request, Release):
                requests.remove(request)
                self._release(request)
            elif self._releases.hold_up(request):
                return
            elif isinstance(request, Acquire):
                self._start_acquire(place, request)
            elif (error := _end_of(request.hold)) is None:
                self._send(request)
            else:
                del requests[0]
                request.stage = Stage.SETTLED
                request.fail(error)
        if not requests and place.hold is None:
            self._places.pop(place.key, None)

    def _start_acquire(self, place: _Place, request: Acquire) -> None:
        """Find or open a lease. If the owner holds the lock already, its lease stays."""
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
            lambda value: self._answered(request, value),
            lambda error: self._refused(request, error),
        )
        self._by_seq[request.seq] = request

    # --- releases -------------------------------------------------------------------------

    def _release(self, release: Release) -> None:
        """Send a release, unless its acquire was released before or the hold has ended."""
        acquire, hold = release.acquire, release.hold
        error = _end_of(hold)
        if acquire.released:
            release.resolve()
        elif error is not None:
            release.fail(error)
        else:
            acquire.released = True
            hold.acquires -= 1
            self._sender.send(
                release.operation,
                lambda value: self._released(release, value),
                lambda refusal: self._not_released(release, refusal),
                call=release,
            )
            return
        self._release_done(release)

    def _released(self, release: Release, value: Any) -> None:
        left, _ = value
        if not left:
            self._free(release.hold)
        self._release_done(release)

    def _not_released(self, release: Release, error: RaftMQError) -> None:
        if isinstance(error, PreconditionFailed | NotFound):
            self._lose(release.hold, f"the cluster says: {error}")
            error = errors.lost(release.hold)
        release.fail(error)
        self._release_done(release)

    def _release_done(self, release: Release) -> None:
        for key in self._releases.done(release):
            place = self._places.get(key)
            if place is not None:
                self._begin_next(place)

    def _free(self, hold: Hold) -> None:
        """The owner has released the lock for the last time."""
        if not (hold.lost or hold.over):
            hold.over = True
            self._remove_hold(hold)

    # --- answers and news -----------------------------------------------------------------

    def _answered(self, request: LockRequest, value: Any) -> None:
        outcome, token, _, cycle = value
        if isinstance(request, Acquire) and request.lease is not None and not request.lease.late:
            request.lease.renewed(request.sent_ms)
        self._handle_outcome(request, outcome, token, cycle)

    def _refused(self, request: LockRequest, error: RaftMQError) -> None:
        if isinstance(request, Acquire) and isinstance(error, NotFound):
            lease = request.lease
            assert lease is not None
            self.leases.missing(lease)
            self._lease_ended(request)
            return
        if isinstance(request, Convert):
            self._checks.at(request.key[0], self.now_ms())  # perhaps the hold has ended
        self._settle(request, error)

    def _handle_outcome(self, request: LockRequest, outcome: int, token: int, cycle: Any) -> None:
        if self.error is not None:
            return
        if request.lease is None or request.lease.gone:
            self._lease_ended(request)
            return
        if isinstance(request, Convert) and request.hold.lost:
            self._settle(request, errors.lost(request.hold))  # the loss is newer than this outcome
            return
        match outcome:
            case LockOutcome.WAITING:
                if request.stage is Stage.SENT:
                    request.stage = Stage.WAITING
                    self._checks.waits(request.key[0])
                    if request.dropped:
                        self._cancel(request)
            case LockOutcome.GRANTED:
                self._granted(request, token)
            case LockOutcome.BUSY:
                self._settle(request, errors.busy(request))
            case LockOutcome.TIMEOUT | LockOutcome.CANCELLED:
                self._settle(request, errors.timed_out(request, None, unanswered=False))
            case LockOutcome.DEADLOCK:
                self._settle(request, errors.deadlock(request.key, cycle, self.session))
            case LockOutcome.UNKNOWN if isinstance(request, Convert):
                self._retry(request)  # not done: else it would know the hold by this request
            case _:
                self._lease_ended(request)

    def _granted(self, request: LockRequest, token: int) -> None:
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
            self._give_back(request)
            self._settle(request)
        elif hold.lease.is_live(self.now_ms()):
            self._settle(request)
        else:
            request.stage = Stage.LATE
            self.leases.await_back(hold.lease)

    def _hold_for(self, request: Acquire, token: int) -> Hold:
        """The hold for a grant: a new one, or the one that the owner has already."""
        place = self._places[request.key]
        hold = place.hold
        if hold is not None and hold.token != token:
            if hold.acquires:
                self._lose(hold, errors.LEASE_RAN_OUT)  # else there would be no new grant
            else:
                self._free(hold)  # its release was done, and the answer comes after this one
            hold = None
        if hold is None:
            assert request.lease is not None
            hold = Hold(request.key, request.lease, request.spec.mode, token, request.seq)
            request.lease.holds[hold] = None
            place.hold = hold
            self._by_seq[request.seq] = hold
            self._checks.holds(request.key[0])
        return hold

    def _settle(self, request: LockRequest, error: RaftMQError | None = None) -> None:
        """End a request with its hold, if it was granted, or with an error. Begin the owner's next
        one."""
        if self._by_seq.get(request.seq) is request:
            del self._by_seq[request.seq]
        self._leave_lease(request)
        request.stage = Stage.SETTLED
        if error is None and request.dropped:
            error = ClientClosed("the caller stopped waiting for this answer")
        place = self._places.get(request.key)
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
        """The lease has ended, and with it this wait or grant. Try again if there is time left."""
        if isinstance(request, Convert):
            self._lose(request.hold, errors.LEASE_RAN_OUT)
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
            self._settle(request, errors.timed_out(request, None, unanswered=False))
        else:
            request.stage = Stage.QUEUED
            self._begin_next(self._places[request.key])

    def _cancel(self, request: LockRequest) -> None:
        sent = request.seq

        def ended(value: Any) -> None:
            if request.stage is not Stage.WAITING or request.seq != sent:
                return  # news of it has come in the meantime
            outcome, token, _, cycle = value
            if outcome == LockOutcome.GRANTED:
                self._handle_outcome(request, outcome, token, cycle)
            else:
                self._settle(request)

        gone = (LockOutcome.UNKNOWN, 0, 0, None)
        domain = request.key[0]
        self._sender.send(lambda seq: CancelLock(seq, domain, sent), ended, lambda _: ended(gone))

    def _give_back(self, request: LockRequest) -> None:
        """Undo a grant that nobody wants any more, before the owner's next request."""
        hold = request.hold
        if isinstance(request, Acquire):
            if hold is not None:
                self.add(Release(request, hold))
        elif request.mode is Mode.EXCLUSIVE and request.hold.mode is Mode.EXCLUSIVE:
            place = self._places.get(request.key)
            if place is not None:
                place.put_next(Convert(request.hold, Mode.SHARED))
                self._begin_next(place)

    def _lose(self, hold: Hold, reason: str) -> None:
        """The owner has lost a hold without releasing it."""
        if hold.lost or hold.over:
            return
        hold.lost = reason
        self._remove_hold(hold)
        hold.notify(reason)
        place = self._places.get(hold.key)
        if place is not None and place.requests:
            request = place.requests[0]
            if isinstance(request, Convert) and request.stage in (Stage.WAITING, Stage.LATE):
                self._settle(request, errors.lost(hold))

    def _remove_hold(self, hold: Hold) -> None:
        self._by_seq.pop(hold.seq, None)
        hold.lease.holds.pop(hold, None)
        self.leases.left(hold.lease)
        place = self._places.get(hold.key)
        if place is not None and place.hold is hold:
            place.hold = None
            if not place.requests:
                del self._places[place.key]


def _end_of(hold: Hold) -> RaftMQError | None:
    """The error for a request about a hold that has ended; None: it has not."""
    if hold.lost:
        return errors.lost(hold)
    return errors.not_holder(hold.key) if hold.over else None
