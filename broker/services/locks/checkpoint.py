"""Serializes one shard's locks to a checkpoint and restores them.

Because there may be very many locks, each domain's locks are stored as one flat list of numbers and
strings:

    lock    name, mode, limit, free_at_ms, number of holds, number of waits
    hold    session, lease, agent, token, request, count, delay_ms, note          in grant order
    wait    session, lease, agent, mode, request, since_ms, deadline_ms, delay_ms, note   in order
"""

from collections.abc import Iterable, Iterator
from itertools import islice
from operator import attrgetter
from typing import Any

import msgspec

from broker.core.structures.sorted_ids import SortedKeys
from broker.services.locks.lapses import LapsesState
from broker.services.locks.lock import (
    DeadlockRecord,
    Domain,
    LockEntry,
    LockHold,
    LockSession,
    SessionLease,
    Wait,
)
from broker.services.locks.registry import LockRegistry
from broker.wire.locks import Cycle, LockOutcome, Mode

EndedState = tuple[int, int, int, Cycle | None]
"""The checkpoint form of a finished lock request: (request, outcome, token, deadlock cycle)."""


class TenantState(msgspec.Struct, frozen=True, array_like=True):
    """The checkpoint form of a session that uses locks."""

    session: int
    over: bool
    leases: list[tuple[int, int, int]]  #: (lease, ttl_ms, renewals)
    ended: list[EndedState]


class DomainState(msgspec.Struct, frozen=True, array_like=True):
    """The checkpoint form of a domain and its locks."""

    vhost: str
    name: str
    locks: list[int | str]


class LocksState(msgspec.Struct, frozen=True, array_like=True):
    """The checkpoint form of a shard's locks."""

    last_token: int = 0
    tenants: list[TenantState] = []
    domains: list[DomainState] = []
    deadlocks: list[DeadlockRecord] = []
    lapses: LapsesState = []


def tenants_of(registry: LockRegistry) -> list[TenantState]:
    return [
        TenantState(
            tenant.session,
            tenant.over,
            [(lease.id, lease.ttl_ms, lease.renewals) for lease in tenant.leases.values()],
            [(request, *ended) for request, ended in tenant.ended.items()],
        )
        for tenant in registry.tenants.values()
    ]


def domains_of(registry: LockRegistry) -> list[DomainState]:
    return [
        DomainState(domain.vhost, domain.name, _flatten(domain.locks.values()))
        for domain in registry.domains.values()
    ]


def registry_from(state: LocksState) -> LockRegistry:
    """Rebuild a `LockRegistry` from a checkpoint, preserving the order of holds and waits."""
    registry = LockRegistry()
    for each in state.tenants:
        tenant = registry.tenants[each.session] = LockSession(each.session, each.over)
        for lease, ttl_ms, renewals in each.leases:
            tenant.leases[lease] = SessionLease(each.session, lease, ttl_ms, renewals)
        for request, outcome, token, cycle in each.ended:
            tenant.ended[request] = (LockOutcome(outcome), token, cycle)
    for domain in state.domains:
        place = registry.ensure_domain(domain.vhost, domain.name)
        run = iter(domain.locks)
        for name in run:
            _restore_lock(registry, place, name, run)
        place.order = SortedKeys(place.locks)
    return registry


_OF_HOLD = attrgetter(
    *("lease.session", "lease.id", "agent", "token", "request", "count", "delay_ms", "note")
)
_OF_WAIT = attrgetter(
    *("lease.session", "lease.id", "agent", "mode", "request"),
    *("since_ms", "deadline_ms", "delay_ms", "note"),
)


def _flatten(locks: Iterable[LockEntry]) -> list[int | str]:
    run: list[int | str] = []
    for lock in locks:
        waits = lock.waits()
        run += (lock.name, lock.mode, lock.limit, lock.free_at_ms, lock.held, len(waits))
        for hold in lock.holds():
            run += _OF_HOLD(hold)
        for wait in waits:
            run += _OF_WAIT(wait)
    return run


def _restore_lock(registry: LockRegistry, place: Domain, name: Any, run: Iterator[Any]) -> None:
    """Restore one lock from the flat list. The caller has already read the lock's name."""
    mode, limit, free_at_ms, held, waiting = islice(run, 5)
    lock = registry.put(place, name, Mode(mode), limit)
    lock.free_at_ms = free_at_ms
    for _ in range(held):
        session, lease, agent, token, request, count, delay, note = islice(run, 8)
        of = registry.tenants[session].leases[lease]
        registry.hold(LockHold(lock, of, agent, request, delay, note, token, count))
    for _ in range(waiting):
        session, lease, agent, wished, request, since, deadline, delay, note = islice(run, 9)
        of = registry.tenants[session].leases[lease]
        upgraded = lock.hold_of((session, agent))  # an upgrade returns to the front of the queue
        mode = Mode(wished)
        registry.queue(Wait(lock, of, agent, mode, request, since, deadline, delay, note, upgraded))
