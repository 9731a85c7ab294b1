"""A random walk over contended locks that compares `LockMachine` with the reference model.

Six owners in four sessions compete for five locks and three semaphores. Contention is high, so
deadlocks are frequent and varied: they involve locks and permits, holds and queue positions, and
owners with one or several waits.
"""

from collections import Counter
from hashlib import blake2b
from random import Random
from typing import Any

from broker.core.shard.limits import Limits
from broker.core.shard.machine import ShardMachine
from broker.server.services import MACHINES
from broker.wire import commands as c
from broker.wire import effects as e
from broker.wire.locks import Cycle, LockOutcome
from tests.broker.services.locks.lock_model import Hold, Model, P, S, Wait, X

OWNERS = ((1, 0), (2, 0), (3, 0), (4, 0), (1, 1), (2, 1))
LIMITS = {"a": 0, "b": 0, "c": 0, "d": 0, "e": 0, "p": 1, "q": 2, "r": 3}
NAMES = list(LIMITS)


def machine() -> ShardMachine:
    return ShardMachine(MACHINES, shard=1, shards=2, limits=Limits(), place=lambda vhost, name: 1)


class LockWalk:
    def __init__(self, seed: int) -> None:
        self.chance = Random(seed)
        self.machine = machine()
        self.model = Model()
        self.counts: Counter[str] = Counter()
        self.index = self.seq = 0
        self.now = 1
        self.digest = blake2b(digest_size=16)
        self.ids = {1: 1, 2: 2, 3: 3, 4: 4}
        for session in self.ids:
            self._do(c.LeaseOpen(*self._head(session), 1, 1000))

    def run(self, steps: int) -> None:
        kinds = [
            (self._acquire, 55),
            (self._release, 22),
            (self._convert, 10),
            (self._cancel, 4),
            (self._pass, 5),
            (self._strike, 2),
            (self._restart, 2),
        ]
        for step in self.chance.choices(*zip(*kinds, strict=True), k=steps):
            step()

    # --- steps ----------------------------------------------------------------------------

    def _acquire(self) -> None:
        session, agent = self.chance.choice(OWNERS)
        name = self.chance.choice(NAMES)
        mode, limit = P if LIMITS[name] else self.chance.choice((S, X, X)), LIMITS[name]
        if self.chance.random() < 0.02:  # a mismatched lock type or limit
            mode, limit = self.chance.choice(((X, 0), (S, 0), (P, 2)))
        wait = self.chance.choice((-1, -1, -1, -1, 40, 0))
        delay = self.chance.choice((0, 0, 0, 5, 40))
        head = self._head(session)
        if self.chance.random() < 0.03:  # the request arrives after its cancellation
            self._do(c.LockCancel(*self._head(session), head[1]))
        self._do(c.LockAcquire(*head, 1, "/", "", name, mode, limit, agent, wait, delay, ""))

    def _release(self) -> None:
        """Release a hold, preferring an owner that is not waiting so that contention lasts."""
        waiting = {wait.owner for _, wait in self._waits()}
        holds = self._holds()
        idle = [each for each in holds if each[1].owner not in waiting] or holds
        if idle:
            name, hold = self.chance.choice(idle)
            self.seq += 1
            session, agent = hold.owner
            self._do(c.LockRelease(session, self.seq, 0, "/", "", name, agent, hold.token))

    def _convert(self) -> None:
        if holds := self._holds():
            name, hold = self.chance.choice(holds)
            self.seq += 1
            (session, agent), mode = hold.owner, self.chance.choice((X, X, S))
            wait = self.chance.choice((-1, -1, 30, 0))
            self._do(c.LockConvert(session, self.seq, 0, "/", "", name, agent, mode, wait))

    def _cancel(self) -> None:
        if waits := self._waits():
            _, wait = self.chance.choice(waits)
            self.seq += 1
            self._do(c.LockCancel(wait.owner[0], self.seq, 0, wait.request))

    def _pass(self) -> None:
        self.now += self.chance.choice((1, 5, 20))
        self._do(c.Tick())

    def _strike(self) -> None:
        session = self.chance.choice(list(self.ids))
        id = self.ids[session]
        match self.chance.randrange(5):
            case 0:
                renewals = self.model.leases[id, 1][1]
                self._do(c.LeaseExpire(id, 1, renewals - self.chance.randrange(2)))
            case 1:
                self._do(c.LeaseClose(*self._head(session), 1))
            case 2:
                self._do(c.SessionDown(id))
                if (id, 1) in self.model.leases:
                    self._do(c.LeaseExpire(id, 1, self.model.leases[id, 1][1]))
                self.ids[session] = max(self.ids.values()) + 1
            case _:
                name = self.chance.choice(NAMES)
                self._do(c.LockBreak(*self._head(session), "/", "", name, 0))
        self._do(c.LeaseOpen(*self._head(session), 1, 1000))

    def _restart(self) -> None:
        snapshot = self.machine.snapshot()
        self.machine = machine()
        self.machine.restore(snapshot)
        assert self.machine.snapshot() == snapshot

    # --- helpers --------------------------------------------------------------------------

    def _head(self, session: int) -> tuple[int, int, int]:
        self.seq += 1
        return self.ids[session], self.seq, 0

    def _holds(self) -> list[tuple[str, Hold]]:
        alive = list(self.ids.values())
        locks = self.model.locks.items()
        return [(n, hold) for n, lock in locks for hold in lock.holds if hold.owner[0] in alive]

    def _waits(self) -> list[tuple[str, Wait]]:
        return [(name, wait) for name, lock in self.model.locks.items() for wait in lock.queue]

    def _do(self, command: Any) -> None:
        self.index += 1
        effects = self.machine.apply(self.index, self.now, [command])
        self.machine.check()
        self.model.step(self.now, command, effects)
        self.digest.update(repr(effects).encode())
        for effect in effects:
            self._count(effect)

    def _count(self, effect: e.Effect) -> None:
        outcome: int | None = None
        cycle: Cycle | None = None
        match effect:
            case e.LockNotification():
                outcome, cycle = effect.outcome, effect.cycle
            case e.Reply(value=(answer, _, _, circle)):  # a release reply has only two fields
                outcome, cycle = answer, circle
        if outcome is not None:
            self.counts[LockOutcome(outcome).name] += 1
        if cycle is not None:
            self.counts[f"circle of {len(cycle)}"] += 1
            self.counts["through a semaphore"] += any(turn[4] == P for turn in cycle)
            self.counts["through a place in a queue"] += any(not turn[5] for turn in cycle)
