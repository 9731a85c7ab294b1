"""A small simulated lock service with optional bugs, and its clients.

    client --delay--> Server --delay--> client      responses to a crashed client are lost
    a client renews its lease, or stalls until the lease has expired

It generates the histories that test the checker, and shares no code with the product.
"""

import heapq
from collections.abc import Callable
from dataclasses import dataclass, field
from random import Random

from tests.chaos.histories.history import NEVER, End, History, Kind, Lease, Mode, Operation
from tests.chaos.histories.register import FencedRegister

TTL_MS = 100.0
CALLS = 12
END_MS = 10_000.0
Reply = Callable[[End, int, int], None]
"""A callback that receives the outcome, the token and the hold count."""

BUGS = {
    "barges": "who is compatible with the holders does not wait behind those who are not",
    "expires early": "a lease ends a third before its time",
    "forgets releases": "a release is confirmed, and now and then not done",
    "old tokens": "tokens are reset by a restart",
    "same token": "the next holder gets the last one's token",
    "serves the expired": "a lease that is over still gets locks",
    "readers beside writers": "shared locks are always granted",
    "upgrades beside readers": "an upgrade does not wait for the other readers",
    "counts wrong": "one release is enough for a lock that was taken twice",
    "one permit more": "there is one more than was said",
}


@dataclass(slots=True)
class _Hold:
    mode: Mode
    count: int
    token: int
    lease: str


@dataclass(slots=True)
class _Wait:
    owner: str
    lease: str
    mode: Mode
    limit: int
    reply: Reply
    upgrade: bool = False


@dataclass(slots=True)
class _Lock:
    holds: dict[str, _Hold] = field(default_factory=dict)
    queue: list[_Wait] = field(default_factory=list)


class Server:
    """A lock server that grants in request order, unless it has a bug."""

    def __init__(self, bug: str, random: Random) -> None:
        self.bug, self._random = bug, random
        self._locks: dict[str, _Lock] = {}
        self._expiry: dict[str, float] = {}
        self._token = 10

    def renew(self, lease: str, now: float) -> bool:
        """Extend a lease by one ttl. Return False if it has already expired."""
        factor = 0.66 if self.bug == "expires early" else 1.01
        if (
            lease in self._expiry
            and self._expiry[lease] <= now
            and self.bug != "serves the expired"
        ):
            return False
        self._expiry[lease] = now + TTL_MS * factor
        return True

    def pass_time(self, now: float) -> None:
        """Release the holds and cancel the waits of expired leases."""
        over = [lease for lease, expiry in self._expiry.items() if expiry <= now]
        for lock in self._locks.values():
            for owner in [owner for owner, hold in lock.holds.items() if hold.lease in over]:
                del lock.holds[owner]
            for wait in [wait for wait in lock.queue if wait.lease in over]:
                lock.queue.remove(wait)
                wait.reply(End.LOST, 0, 0)
            self._grant(lock)
        if self.bug == "old tokens" and self._random.random() < 0.02:
            self._token = 10

    def acquire(
        self, name: str, owner: str, lease: str, mode: Mode, limit: int, tries: bool, reply: Reply
    ) -> None:
        lock = self._locks.setdefault(name, _Lock())
        own = lock.holds.get(owner)
        if own is not None:
            if mode not in (own.mode, Mode.SHARED) or Mode.PERMIT in (own.mode, mode) != 2 * (
                mode,
            ):
                reply(End.REFUSED, 0, 0)
                return
            own.count += 1
            reply(End.DONE, own.token, own.count)
            return
        wait = _Wait(owner, lease, mode, limit, reply)
        if tries and (lock.queue or not self._fits(lock, wait)):
            reply(End.BUSY, 0, 0)
            return
        lock.queue.append(wait)
        self._grant(lock)

    def upgrade(self, name: str, owner: str, reply: Reply) -> None:
        lock = self._locks.setdefault(name, _Lock())
        own = lock.holds.get(owner)
        if own is None or any(wait.upgrade for wait in lock.queue):
            reply(End.REFUSED, 0, 0)
            return
        lock.queue.insert(0, _Wait(owner, own.lease, Mode.EXCLUSIVE, 0, reply, upgrade=True))
        self._grant(lock)

    def release(self, name: str, owner: str, token: int, reply: Reply) -> None:
        lock = self._locks.setdefault(name, _Lock())
        own = lock.holds.get(owner)
        if own is None or own.token != token:
            reply(End.REFUSED, 0, 0)
            return
        left = 0 if self.bug == "counts wrong" else own.count - 1
        reply(End.DONE, token, left)
        if self.bug == "forgets releases" and self._random.random() < 0.3:
            return
        own.count = left
        if not left:
            del lock.holds[owner]
        self._grant(lock)

    def _grant(self, lock: _Lock) -> None:
        for wait in list(lock.queue):
            if not self._fits(lock, wait):
                if self.bug == "barges":
                    continue
                return
            lock.queue.remove(wait)
            self._token += self.bug != "same token"
            held = lock.holds.get(wait.owner)
            count = held.count if held is not None and wait.upgrade else 1
            lock.holds[wait.owner] = _Hold(wait.mode, count, self._token, wait.lease)
            wait.reply(End.DONE, self._token, count)

    def _fits(self, lock: _Lock, wait: _Wait) -> bool:
        others = [hold for owner, hold in lock.holds.items() if owner != wait.owner]
        if wait.mode is Mode.PERMIT:
            return len(others) < wait.limit + (self.bug == "one permit more")
        if wait.mode is Mode.SHARED:
            shared = all(hold.mode is Mode.SHARED for hold in others)
            return shared or self.bug == "readers beside writers"
        return not others or (wait.upgrade and self.bug == "upgrades beside readers")


class Run:
    """A seeded simulation that runs until all clients have finished or crashed."""

    def __init__(self, seed: int, bug: str = "", clients: int = 5, locks: int = 2) -> None:
        assert not bug or bug in BUGS
        self.random = Random(f"{seed}/{bug}")
        self.server = Server(bug, self.random)
        self.now = 0.0
        self.operations: list[Operation] = []
        self.leases: dict[str, Lease] = {}
        self.register = FencedRegister()
        self.locks = {f"l{i}": self.random.choice([0, 0, 2]) for i in range(locks)}
        """Permits by lock name; 0 for a shared/exclusive lock."""
        self._events: list[tuple[float, int, Callable[[], None]]] = []
        self._count = 0
        for number in range(clients):
            _Client(self, f"c{number}")

    def after(self, delay: float, act: Callable[[], None]) -> None:
        self._count += 1
        heapq.heappush(self._events, (self.now + delay, self._count, act))

    def history(self) -> History:
        """Run the simulation to completion and return its history."""
        while self._events and self.now < END_MS:
            self.now, _, act = heapq.heappop(self._events)
            self.server.pass_time(self.now)
            act()
        return History(self.operations, self.leases, self.register.writes)


class _Client:
    """A client that holds one lock at a time and replaces its lease when it expires."""

    def __init__(self, run: Run, name: str) -> None:
        self._run, self._name, self._lives = run, name, 0
        self._number, self._left = 0, CALLS
        self._open()

    # --- the lease ------------------------------------------------------------------------

    def _open(self) -> None:
        self._lives += 1
        self._lease = f"{self._name}/{self._lives}"
        self._until, self._held = 0.0, ("", 0, 0, Mode.SHARED)  #: lock, token, count, mode
        self._renew(self._lease, first=True)

    def _renew(self, lease: str, *, first: bool = False) -> None:
        run, sent = self._run, self._run.now
        if lease != self._lease or not self._left:
            return

        def served() -> None:
            lives = run.server.renew(lease, run.now)
            run.after(run.random.uniform(0, 5), lambda: on_response(lives))

        def on_response(lives: bool) -> None:
            if lease != self._lease:
                return
            if not lives:
                run.leases[lease] = run.leases[lease]._replace(gone=run.now)
                self._open()
                return
            self._until = sent + TTL_MS * 0.99 - 1
            run.leases[lease] = Lease(lease, self._until)
            pause = 3 * TTL_MS if run.random.random() < 0.1 else TTL_MS / 3
            run.after(pause, lambda: self._renew(lease))
            if first:
                run.after(run.random.uniform(0, 5), lambda: self._act(lease))

        run.after(run.random.uniform(0, 5), served)

    # --- calls ----------------------------------------------------------------------------

    def _act(self, lease: str) -> None:
        run, random = self._run, self._run.random
        if lease != self._lease or not self._left:
            return
        self._left -= 1
        lock, token, count, mode = self._held
        if count and run.now >= self._until:
            self._held = ("", 0, 0, mode)  # the client's deadline has passed
            run.after(TTL_MS, lambda: self._act(lease))
        elif count and mode is Mode.SHARED and random.random() < 0.3:
            self._send(Kind.CONVERT, lock, Mode.EXCLUSIVE, tries=False)
        elif count and (count > 1 or random.random() < 0.7):
            if mode is Mode.EXCLUSIVE:
                number = run.register.read(lock) + 1
                run.register.write(lock, lease, token, number, at=run.now, valid=True)
            self._send(Kind.RELEASE, lock, mode, tries=False)
        elif count:
            self._send(Kind.ACQUIRE, lock, mode, tries=False)
        else:
            lock = random.choice(sorted(run.locks))
            modes = [Mode.PERMIT] if run.locks[lock] else [Mode.SHARED, Mode.EXCLUSIVE]
            self._send(Kind.ACQUIRE, lock, random.choice(modes), tries=random.random() < 0.3)

    def _send(self, kind: Kind, lock: str, mode: Mode, *, tries: bool) -> None:
        run, lease, place = self._run, self._lease, len(self._run.operations)
        token = self._held[1]
        asked = Operation(
            kind,
            lock,
            lease,  # also the owner's name: a restarted client is a new owner
            lease,
            run.now,
            mode=mode,
            limit=run.locks[lock],
            token=token if kind is Kind.RELEASE else 0,
            waits=not tries,
        )
        run.operations.append(asked)

        def served() -> None:
            if kind is Kind.ACQUIRE:
                limit = run.locks[lock]
                run.server.acquire(lock, lease, lease, mode, limit, tries, answer)
            elif kind is Kind.CONVERT:
                run.server.upgrade(lock, lease, answer)
            else:
                run.server.release(lock, lease, token, answer)

        def answer(end: End, token: int, count: int) -> None:
            run.after(run.random.uniform(0, 5), lambda: on_response(end, token, count))

        def on_response(end: End, token: int, count: int) -> None:
            if lease != self._lease:
                return
            if end is End.DONE and run.now >= self._until:
                self._open()  # the grant arrived too late to rely on
                return
            run.operations[place] = run.operations[place]._replace(
                ended=run.now, end=end, token=token or asked.token, count=count
            )
            if end is End.DONE:
                self._held = (lock, token, count, mode)
            elif end is End.REFUSED and kind is Kind.RELEASE:
                self._held = ("", 0, 0, mode)
            if run.random.random() < 0.03:
                self._open()  # simulate a crash and restart
            else:
                run.after(run.random.uniform(0, 60), lambda: self._act(lease))

        run.after(run.random.uniform(0, 5), served)
        run.after(1.0, lambda: None)
        if kind is Kind.ACQUIRE and not tries and run.random.random() < 0.7:
            run.after(6.0, lambda: self._queued(place))

    def _queued(self, place: int) -> None:
        """Mark an operation as queued if it is still waiting."""
        operation = self._run.operations[place]
        if operation.ended == NEVER and operation.lease == self._lease:
            self._run.operations[place] = operation._replace(queued=self._run.now)
