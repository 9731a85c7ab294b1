"""Lock lease renewal and expiry, which the leader of each shard tracks with its own clock."""

from dataclasses import dataclass, field
from heapq import heapify, heappop, heappush
from typing import Final

from broker.core.cluster.clock import AwakeClock
from broker.core.cluster.cluster import SLEEP_MS_MAX, Cluster
from broker.core.sessions.queries import QueryDispatcher, View
from broker.core.shard.shard import Shard
from broker.core.structures.due_times import NEVER
from broker.services.locks import routes
from broker.services.locks.lock import SessionLease
from broker.services.locks.machine import LockMachine
from broker.wire.commands import LeaseExpire
from broker.wire.locks import Cycle
from broker.wire.plans import TOPOLOGY, bulk_kind

TURNS_MAX: Final = 1_000
"""Maximum number of deadlock cycle steps in one response. The rest are truncated."""


def register_requests(questions: QueryDispatcher) -> None:
    """Register the queries with which clients check the status of their lock requests.

    These queries must read the latest state, because an older state may be missing a request that
    has already been confirmed.
    """
    questions.register(routes.ASK, routes.RequestsQuestion, _request_statuses)
    questions.register(bulk_kind(routes.ASK), routes.RequestsQuestion, _request_statuses, 32)
    questions.register(routes.VERIFY, routes.GrantQuestion, _is_uncontested)


def _is_uncontested(view: View, question: routes.GrantQuestion) -> bool:
    return view.machine[LockMachine].is_uncontested(question.lock, question.token)


def _request_statuses(
    view: View, question: routes.RequestsQuestion
) -> list[tuple[int, int, Cycle | None]]:
    locks, left = view.machine[LockMachine], TURNS_MAX
    answers: list[tuple[int, int, Cycle | None]] = []
    for request in question.requests:
        outcome, token, cycle = locks.request(question.session, request)
        if cycle is not None:
            cycle = cycle[:left]
            left -= len(cycle)
        answers.append((outcome, token, cycle))
    return answers


EXPIRED_PER_TICK: Final = 256
"""Maximum number of lease expiries that a shard's leader proposes in one tick.

The number is limited because each expiry may release many locks.
"""

TAKEN_IN_PER_TICK: Final = 1_000
"""Maximum number of lease timers that a new leader starts per tick. Each takes microseconds."""

CHECKED_PER_TICK: Final = 2_000
"""Maximum number of a shard's leases that are checked for expiry in one tick.

Any other overdue leases expire in a later tick.
"""

SPARE: Final = 64
"""Number of stale entries, beyond one per lease, at which the timer heap is rebuilt."""

Key = tuple[int, int]
"""The identifier of a lease: (session id, lease id)."""


@dataclass(slots=True)
class _LeaseTimes:
    """The leader's timer for one lease. Times are measured by `AwakeClock`."""

    renewals: int
    expires_ms: int = 0
    #: time of the lease's entry in the `due` heap, at most `expires_ms`; 0 if it has no entry
    listed_ms: int = 0
    expiring: bool = False  #: the leader has proposed its expiry in this term


@dataclass(slots=True)
class _ShardLeases:
    """The lease timers of one shard that this node leads."""

    term: int
    waiting: list[Key]  #: leases whose timer has not started yet
    known: dict[Key, _LeaseTimes] = field(default_factory=dict)
    fresh: dict[Key, bool] = field(default_factory=dict)
    """Leases that may have changed since the last tick. The value is True if the client renewed the
    lease, and False if a log entry affected it.
    """
    due: list[tuple[int, int, int]] = field(default_factory=list)
    """A heap of (time, session, lease). An entry is stale if the lease's `listed_ms` differs."""


class LeaseRenewals:
    """Renews lock leases and proposes the expiry of those that were not renewed in time.

    It covers all shards that this node leads.
    """

    def __init__(self, cluster: Cluster, clock: AwakeClock) -> None:
        self._cluster, self._clock = cluster, clock
        self._led: dict[int, _ShardLeases] = {}

    def register(self, questions: QueryDispatcher) -> None:
        """Register the queries with which clients renew their leases.

        Each query first confirms this node's leadership, so that a deposed leader cannot renew a
        lease.
        """
        questions.register(routes.RENEW, routes.LeasesQuestion, self._renew)
        questions.register(bulk_kind(routes.RENEW), routes.LeasesQuestion, self._renew, 32)

    def mark_changed(self, number: int, session: int, lease: int) -> None:
        """Record that an applied log entry may have opened, renewed or closed a lease."""
        self._leases_of(self._cluster.shards[number]).fresh.setdefault((session, lease), False)
        self._cluster.need_ticks()

    def tick(self) -> None:
        """Propose the expiry of all leases whose TTL has elapsed."""
        shards = self._cluster.shards
        for number in [number for number in self._led if number not in shards]:
            del self._led[number]
        for number, shard in shards.items():
            if not shard.in_service:
                self._led.pop(number, None)
            elif number != TOPOLOGY:
                led = self._leases_of(shard)
                if led.fresh or led.waiting or led.due:
                    self._restart_timers(shard, led)
                    self._expire(shard, led)
                    next_ms = led.due[0][0] if led.due else NEVER
                    if led.waiting or next_ms < self._clock.awake_ms + SLEEP_MS_MAX:
                        self._cluster.need_ticks()

    def _leases_of(self, shard: Shard) -> _ShardLeases:
        """Return the lease timers of a shard that this node leads. Each Raft term resets them."""
        assert shard.in_service, shard.number
        led = self._led.get(shard.number)
        if led is None or led.term != shard.raft.term:
            waiting = [(each.session, each.id) for each in shard.machine[LockMachine].leases()]
            led = self._led[shard.number] = _ShardLeases(shard.raft.term, waiting)
        return led

    # --- renewals -------------------------------------------------------------------------

    def _renew(self, view: View, question: routes.LeasesQuestion) -> list[bool | None]:
        shard = self._cluster.shards[view.shard]
        if not shard.in_service:
            # This node confirmed its leadership but was deposed before it could respond.
            return [None] * len(question.leases)
        led = self._leases_of(shard)
        return [self._renew_lease(shard, led, (question.session, each)) for each in question.leases]

    def _renew_lease(self, shard: Shard, led: _ShardLeases, key: Key) -> bool | None:
        if shard.machine[LockMachine].lease(*key) is None:
            return False
        known = led.known.get(key)
        if known is not None and known.expiring:
            return None
        led.fresh[key] = True
        self._cluster.need_ticks()
        return True

    # --- timers ---------------------------------------------------------------------------

    def _restart_timers(self, shard: Shard, led: _ShardLeases) -> None:
        """Restart the timer of each new or renewed lease with its full TTL."""
        locks, fresh = shard.machine[LockMachine], led.fresh
        led.fresh = {}
        for key, is_renewed in fresh.items():
            lease = locks.lease(*key)
            if lease is None:
                led.known.pop(key, None)
            elif is_renewed or self._needs_restart(led, key, lease):
                self._start_timer(led, key, lease)
        for _ in range(min(TAKEN_IN_PER_TICK, len(led.waiting))):
            key = led.waiting.pop()
            if key not in led.known and (lease := locks.lease(*key)) is not None:
                self._start_timer(led, key, lease)

    def _needs_restart(self, led: _ShardLeases, key: Key, lease: SessionLease) -> bool:
        known = led.known.get(key)
        return known is None or known.renewals != lease.renewals

    def _start_timer(self, led: _ShardLeases, key: Key, lease: SessionLease) -> None:
        known = led.known.get(key)
        if known is None:
            known = led.known[key] = _LeaseTimes(lease.renewals)
        known.renewals, known.expiring = lease.renewals, False
        known.expires_ms = self._clock.awake_ms + lease.ttl_ms + -(-lease.ttl_ms // 100) + 1
        if not known.listed_ms or known.expires_ms < known.listed_ms:
            self._push_timer(led, key, known)

    def _push_timer(self, led: _ShardLeases, key: Key, known: _LeaseTimes) -> None:
        known.listed_ms = known.expires_ms
        heappush(led.due, (known.listed_ms, *key))
        if len(led.due) > 2 * len(led.known) + SPARE:
            # Most entries belong to closed leases and would otherwise stay for their whole TTL.
            listed = ((lease.listed_ms, *key) for key, lease in led.known.items())
            led.due = [place for place in listed if place[0]]
            heapify(led.due)

    def _expire(self, shard: Shard, led: _ShardLeases) -> None:
        proposed, due = 0, led.due
        for _ in range(CHECKED_PER_TICK):
            if not due or due[0][0] > self._clock.awake_ms or proposed >= EXPIRED_PER_TICK:
                return
            listed_ms, *place = heappop(due)
            session, number = key = (place[0], place[1])
            known = led.known.get(key)
            if known is None or known.listed_ms != listed_ms:
                continue
            if known.expires_ms > self._clock.awake_ms:
                self._push_timer(
                    led, key, known
                )  # the lease was renewed after this entry was pushed
                due = led.due
                continue
            known.listed_ms, known.expiring = 0, True
            shard.submit(LeaseExpire(session, number, known.renewals))
            proposed += 1
