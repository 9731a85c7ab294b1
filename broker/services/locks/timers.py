"""Timers for lock wait deadlines and lock delays.

    waits    (deadline_ms, session, request, wait)    earliest first
    delays   (free_at_ms, vhost, domain, name, number, lock)

Both are heaps with lazy deletion: if a wait or delay ends early, its entry stays until it is due or
until stale entries are the majority. The heaps are derived from the waits and locks, so they are
not part of the replicated state.
"""

from heapq import heapify, heappop, heappush

from broker.services.locks.lock import LockEntry, Wait
from broker.services.locks.registry import LockRegistry

_SLACK = 64


class LockTimers:
    """Tracks when lock waits time out and when lock delays end."""

    def __init__(self) -> None:
        self._waits: list[tuple[int, int, int, Wait]] = []
        self._delays: list[tuple[int, str, str, str, int, LockEntry]] = []
        self._open = 0  #: number of active waits with a deadline
        self._number = 0  #: tie-breaker, since two delays of a lock may end at the same time

    def watch(self, wait: Wait) -> None:
        """Start the timeout timer for a new wait, if the wait has a deadline."""
        if wait.deadline_ms:
            self._open += 1
            heappush(self._waits, (wait.deadline_ms, wait.lease.session, wait.request, wait))

    def unwatch(self, wait: Wait) -> None:
        """Record that a wait has ended, and compact the heap if necessary."""
        if wait.deadline_ms:
            self._open -= 1
            if len(self._waits) > 2 * self._open + _SLACK:
                self._waits = [each for each in self._waits if each[-1].open]
                heapify(self._waits)

    def delay(self, lock: LockEntry) -> None:
        """Add the timer for a lock's delay, during which the lock cannot be granted."""
        domain = lock.domain
        self._number += 1
        entry = (lock.free_at_ms, domain.vhost, domain.name, lock.name, self._number, lock)
        heappush(self._delays, entry)

    @property
    def next_ms(self) -> int | None:
        """The time at which the next wait or delay ends, or None if there is none."""
        while self._waits and not self._waits[0][-1].open:
            heappop(self._waits)
        while self._delays and self._delays[0][-1].free_at_ms != self._delays[0][0]:
            heappop(self._delays)
        if not self._waits:
            return self._delays[0][0] if self._delays else None
        if not self._delays:
            return self._waits[0][0]
        return min(self._waits[0][0], self._delays[0][0])

    def take(self) -> Wait | LockEntry:
        """Remove and return the next wait or delayed lock that is due.

        On a tie the delay comes first, so that a wait for that lock can still succeed.
        """
        at = self.next_ms
        if self._delays and self._delays[0][0] == at:
            return heappop(self._delays)[-1]
        return heappop(self._waits)[-1]

    def check(self, registry: LockRegistry) -> None:
        """Assert that each deadline and each delay has exactly one timer."""
        locks = list(registry.in_use())
        waits = [wait for lock in locks for wait in lock.waits()]
        timed = {id(wait) for wait in waits if wait.deadline_ms}
        assert timed == {id(each[-1]) for each in self._waits if each[-1].open}
        assert self._open == len(timed)
        assert len(self._waits) <= 2 * self._open + _SLACK + 1
        delayed = {(id(lock), lock.free_at_ms) for lock in locks if lock.free_at_ms}
        assert delayed <= {(id(each[-1]), each[0]) for each in self._delays}
