"""Simulated lock owner, equivalent to an application thread.

    think --acquire--> hold (write, reacquire, convert, take another lock) --release all--> think
              ^                                                                    |
              +------ the same or another lock, before the release completes ------+

An owner is a generator that yields either a sleep duration or a request to wait for. It writes to
the register with its fencing token without checking that the token is still valid, like a process
that is suspended between the check and the write.
"""

from collections.abc import Generator
from random import Random
from typing import TYPE_CHECKING

from broker.client.locks.calls import Acquire, Convert, HeldLock, LockCall, LockSpec, Release
from broker.wire.locks import Mode
from tests.simulation.locks.plan import Lock, Plan

if TYPE_CHECKING:
    from tests.simulation.locks.client import LockClient

type OwnerSteps = Generator[float | LockCall]
DEPTH_MAX = 3
WRITE_MS = 30.0
"""Maximum delay between reading and writing the register."""


class Worker:
    """Simulated lock owner that lives for one session of its client."""

    def __init__(self, client: LockClient, agent: int, plan: Plan, chance: Random) -> None:
        self._client, self._agent, self._plan, self._chance = client, agent, plan, chance
        self._book = client.core.locks
        self._ttl_ms = chance.choice(plan.ttls)
        self._taken: list[tuple[Acquire, HeldLock]] = []
        self._last: Lock | None = None  #: lock to acquire next without sleeping
        self.wish: Lock | None = None  #: lock to acquire next, even in the recovery phase
        self.fulfilled = 0
        self.idle = False

    def steps(self) -> OwnerSteps:
        """Run until the session ends. In the recovery phase, acquire only `wish`."""
        while True:
            self.idle = not self.wish
            if self._last is None or self._client.peace:
                yield self._chance.uniform(1, 20.0 if self._client.peace else self._plan.think_ms)
            if self._client.peace and self.wish is None:
                continue
            self.idle = False
            if self.wish is not None:
                yield from self._acquire_required(self.wish)
            else:
                yield from self._take_some()
            yield from self._release_all()

    def _release_all(self) -> OwnerSteps:
        """Release all held locks, waiting either for every response or for none."""
        waits = not self._taken or self._chance.random() < 0.5
        if waits or self._last is None or self._chance.random() < 0.5:
            self._last = None
        else:
            self._last = self._chance.choice([self._last, *self._plan.same_domain(self._last)])
        while self._taken:
            release = Release(*self._taken.pop())
            if waits:
                yield release
            else:
                self._book.add(release)

    def _acquire_required(self, lock: Lock) -> OwnerSteps:
        acquire = self._acquire(lock, lock.modes[-1], None)
        yield acquire
        if acquire.error is None:
            self._taken.append((acquire, acquire.value))
            self.wish = None
            self.fulfilled += 1

    def _take_some(self) -> OwnerSteps:
        """Acquire up to `DEPTH_MAX` nested locks in random order, which can cause deadlocks."""
        chance, plan = self._chance, self._plan
        lock = self._last = self._last or chance.choice(plan.locks)
        for _ in range(chance.choice([1, 1, 2, DEPTH_MAX])):
            mode = chance.choice(lock.modes)
            acquire = self._acquire(lock, mode, chance.choice([None, None, 0.0, 100.0, 1500.0]))
            yield acquire
            if acquire.error is not None:
                return
            hold: HeldLock = acquire.value
            self._taken.append((acquire, hold))
            yield from self._use(lock, hold)
            beside = plan.same_domain(lock)
            if not beside:
                return
            lock = chance.choice(beside)

    def _acquire(self, lock: Lock, mode: Mode, within_ms: float | None) -> Acquire:
        """Build an acquire request. `within_ms` is None to wait forever and 0 not to wait."""
        wish = LockSpec(lock.domain, lock.name, mode, lock.limit, self._ttl_ms, lock.delay_ms)
        ends_ms = None if within_ms is None else self._book.now_ms() + int(within_ms)
        return Acquire(wish, self._agent, ends_ms, tries=within_ms == 0)

    def _use(self, lock: Lock, hold: HeldLock) -> OwnerSteps:
        chance = self._chance
        yield chance.uniform(0, self._plan.hold_ms)
        if hold.mode is Mode.EXCLUSIVE:
            yield from self._write(hold)
        if chance.random() < 0.2:
            mode = (
                hold.mode if hold.mode is Mode.PERMIT else chance.choice([hold.mode, Mode.SHARED])
            )
            again = self._acquire(lock, mode, 1000.0)
            yield again
            if again.error is None:
                self._taken.append((again, again.value))
        if hold.mode is Mode.SHARED and chance.random() < 0.4:
            ends_ms = self._book.now_ms() + chance.choice([0, 300, 3000])
            yield Convert(hold, Mode.EXCLUSIVE, ends_ms)
        elif hold.mode is Mode.EXCLUSIVE and chance.random() < 0.2:
            yield Convert(hold, Mode.SHARED, None)
        if hold.mode is Mode.EXCLUSIVE:
            yield from self._write(hold)

    def _write(self, hold: HeldLock) -> OwnerSteps:
        """Increment the register with a separate read and write."""
        token = hold.token
        number = self._client.read(hold.key, token)
        yield self._chance.uniform(0, WRITE_MS)
        self._client.write(hold.key, token, number + 1)
