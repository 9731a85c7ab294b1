"""Stores the holds and waits of one shard's locks and maintains their indexes.

Every method that changes a hold or a wait also updates these indexes:

    tenants   session -> its leases, with their holds and waits by request
    domains   (vhost, domain) -> its locks by name
    order     the sorted keys of `domains`; each domain also sorts its lock names
    waits     owner -> its waits
    awaited   owner -> number of its held locks that have waiters, excluding crowded locks
    crowded   locks that had many holders when their first waiter arrived. `is_awaited` checks
              these locks directly, to avoid updating `awaited` for every holder

For almost all owners, `is_awaited` cheaply proves that no other owner is waiting for them. A new
wait by such an owner cannot create a cycle, so the deadlock search is skipped.
"""

from collections import OrderedDict
from collections.abc import Iterator

from broker.core.structures.sorted_ids import SortedKeys
from broker.services.locks.lock import (
    Domain,
    LockEntry,
    LockHold,
    LockSession,
    Owner,
    SessionLease,
    Wait,
)
from broker.wire.locks import Mode

INDEXED_HOLDERS_MAX = 64
"""Maximum number of a lock's holders that are tracked individually for deadlock detection.

A lock with more holders is called *crowded* and is checked as a whole.
"""


class LockRegistry:
    """The locks, holds, waits and leases of one shard, with their indexes."""

    def __init__(self) -> None:
        self.tenants: dict[int, LockSession] = {}
        self.domains: dict[tuple[str, str], Domain] = {}
        self.order: SortedKeys[tuple[str, str]] = SortedKeys()
        self.waits: dict[Owner, dict[int, Wait]] = {}
        self.locks = 0  #: number of locks in use
        self.holds = 0
        self.waiters = 0
        self._awaited: dict[Owner, int] = {}
        self._crowded: dict[LockEntry, None] = {}

    def lock(self, vhost: str, domain: str, name: str) -> LockEntry | None:
        found = self.domains.get((vhost, domain))
        return None if found is None else found.locks.get(name)

    def in_use(self) -> Iterator[LockEntry]:
        """Yield all locks in use. Locks must not be added or removed during the iteration."""
        for domain in self.domains.values():
            yield from domain.locks.values()

    def create_lock(self, vhost: str, domain: str, name: str, mode: Mode, limit: int) -> LockEntry:
        """Create and return a lock that was not in use."""
        place = self.ensure_domain(vhost, domain)
        place.order.add(name)
        return self.put(place, name, mode, limit)

    def ensure_domain(self, vhost: str, domain: str) -> Domain:
        """Return a domain, creating it if necessary. The caller must then add a lock to it."""
        found = self.domains.get((vhost, domain))
        if found is None:
            found = self.domains[vhost, domain] = Domain(vhost, domain)
            self.order.add((vhost, domain))
        return found

    def put(self, place: Domain, name: str, mode: Mode, limit: int) -> LockEntry:
        """Create a lock without adding its name to the domain's sorted index."""
        lock = place.locks[name] = LockEntry(place, name, mode, limit)
        self.locks += 1
        return lock

    def forget(self, lock: LockEntry) -> None:
        """Remove a lock from the registry if it is not held, waited for or delayed."""
        if lock.held or lock.queue is not None or lock.free_at_ms:
            return
        domain = lock.domain
        if domain.locks.get(lock.name) is not lock:
            return  # already removed
        del domain.locks[lock.name]
        domain.order.discard(lock.name)
        self.locks -= 1
        if not domain.locks:
            del self.domains[domain.vhost, domain.name]
            self.order.discard((domain.vhost, domain.name))

    # --- holds and waits ------------------------------------------------------------------

    def hold(self, hold: LockHold) -> None:
        """Add a hold to its lock."""
        lock = hold.lock
        lock.add(hold)
        hold.lease.holds[hold.request] = hold
        self.holds += 1
        if lock.queue is not None and lock not in self._crowded:
            self._count(hold.owner, 1)

    def release(self, hold: LockHold) -> None:
        """Remove a hold from its lock."""
        lock = hold.lock
        lock.remove(hold)
        del hold.lease.holds[hold.request]
        self.holds -= 1
        if lock.queue is not None and lock not in self._crowded:
            self._count(hold.owner, -1)

    def reindex_hold(self, hold: LockHold, request: int) -> None:
        """Index a hold by the number of the request that has just upgraded it."""
        holds = hold.lease.holds
        del holds[hold.request]
        hold.request = request
        holds[request] = hold

    def queue(self, wait: Wait) -> None:
        """Add a wait to the end of its lock's queue, or to the front if the wait is an upgrade."""
        lock, owner = wait.lock, wait.owner
        if lock.queue is None:
            lock.queue = OrderedDict()
            self._update_contention(lock, 1)
        lock.queue[owner] = wait
        if wait.hold is not None:
            lock.queue.move_to_end(owner, last=False)
        wait.lease.waits[wait.request] = wait
        self.waits.setdefault(owner, {})[wait.request] = wait
        self.waiters += 1

    def unqueue(self, wait: Wait) -> None:
        """Remove a wait from its lock's queue."""
        lock, owner = wait.lock, wait.owner
        assert lock.queue is not None and wait.open
        wait.open = False
        del lock.queue[owner]
        if not lock.queue:
            lock.queue = None
            self._update_contention(lock, -1)
        del wait.lease.waits[wait.request]
        others = self.waits[owner]
        del others[wait.request]
        if not others:
            del self.waits[owner]
        self.waiters -= 1

    def is_awaited(self, owner: Owner) -> bool:
        """Return whether another owner may be waiting for this owner.

        The owner's newest wait must be the last in its queue.
        """
        if owner in self._awaited or len(self.waits[owner]) > 1:
            return True
        return any(lock.hold_of(owner) is not None for lock in self._crowded)

    def _update_contention(self, lock: LockEntry, by: int) -> None:
        """Update the indexes when a lock gets its first wait or loses its last one."""
        if by > 0 and lock.held > INDEXED_HOLDERS_MAX:
            self._crowded[lock] = None
        elif lock in self._crowded:
            del self._crowded[lock]
        else:
            for hold in lock.holds():
                self._count(hold.owner, by)

    def _count(self, owner: Owner, by: int) -> None:
        count = self._awaited.get(owner, 0) + by
        if count:
            self._awaited[owner] = count
        else:
            del self._awaited[owner]

    # --- sessions -------------------------------------------------------------------------

    def lease(self, session: int, lease: int) -> SessionLease | None:
        tenant = self.tenants.get(session)
        return None if tenant is None else tenant.leases.get(lease)

    def tenant(self, session: int) -> LockSession:
        """Return a session's record, creating it if necessary."""
        found = self.tenants.get(session)
        if found is None:
            found = self.tenants[session] = LockSession(session)
        return found

    def request(self, session: int, request: int) -> LockHold | Wait | None:
        """Return the hold or wait that belongs to a request, or None."""
        tenant = self.tenants.get(session)
        for lease in tenant.leases.values() if tenant is not None else ():
            found = lease.waits.get(request) or lease.holds.get(request)
            if found is not None:
                return found
        return None

    # --- invariants -----------------------------------------------------------------------

    def check(self) -> None:
        """Assert the invariants that hold between commands."""
        locks = list(self.in_use())
        assert self.locks == len(locks)
        assert all(domain.locks for domain in self.domains.values())
        assert list(self.order) == sorted(self.domains)
        for domain in self.domains.values():
            assert list(domain.order) == sorted(domain.locks)
        holds = [hold for lock in locks for hold in lock.holds()]
        waits = [wait for lock in locks for wait in lock.waits()]
        assert (self.holds, self.waiters) == (len(holds), len(waits))
        leases = [lease for tenant in self.tenants.values() for lease in tenant.leases.values()]
        of_holds = {id(hold) for lease in leases for hold in lease.holds.values()}
        of_waits = {id(wait) for lease in leases for wait in lease.waits.values()}
        assert of_holds == {id(hold) for hold in holds}
        assert of_waits == {id(wait) for wait in waits}
        assert of_waits == {id(w) for waits in self.waits.values() for w in waits.values()}
        awaited: dict[Owner, int] = {}
        for lock in locks:
            _check_lock(lock)
            if lock.queue is not None and lock not in self._crowded:
                for hold in lock.holds():
                    awaited[hold.owner] = awaited.get(hold.owner, 0) + 1
        assert awaited == self._awaited
        assert all(lock.queue is not None for lock in self._crowded)
        for tenant in self.tenants.values():
            assert tenant.leases or (tenant.ended and not tenant.over)
            for lease in tenant.leases.values():
                assert lease.session == tenant.session
                assert not (tenant.over and lease.waits)
                assert all(hold.request == key for key, hold in lease.holds.items())


def _check_lock(lock: LockEntry) -> None:
    owners = [hold.owner for hold in lock.holds()]
    queue = list((lock.queue or {}).items())
    assert lock.domain.locks[lock.name] is lock
    assert owners or queue or lock.free_at_ms, "nobody needs it"
    assert lock.queue is None or queue
    assert len(dict.fromkeys(owners)) == len(owners)
    assert len(owners) <= (lock.limit if lock.limit else len(owners))
    assert not (lock.mode is Mode.EXCLUSIVE and len(owners) > 1)
    assert not owners or (lock.mode is Mode.PERMIT) == bool(lock.limit)
    for at, (owner, wait) in enumerate(queue):
        assert owner == wait.owner and wait.open and wait.lock is lock
        assert (wait.mode is Mode.PERMIT) == bool(lock.limit)
        assert (wait.hold is None) == (owner not in owners)
        assert wait.hold is None or (at == 0 and lock.hold_of(owner) is wait.hold)
        assert wait.hold is None or wait.hold.lease is wait.lease
