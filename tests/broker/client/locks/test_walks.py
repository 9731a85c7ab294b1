"""Random walks of two clients against a real `LockMachine`; every call must complete.

    caller --> LockRequests --operations, in any order--> LockMachine
                    ^------ replies in any order, in batches; notifications may be lost --+

As in an application, a caller continues immediately after it gives up or releases, and two callers
may share an owner. After the walk, the network becomes reliable, callers stop giving up, and each
must finish.
"""

from collections.abc import Callable, Iterator
from functools import partial
from random import Random
from typing import Any

import pytest

from broker.client.locks.calls import Acquire, Convert, LockRequest, LockSpec, Release
from broker.client.locks.requests import LockRequests
from broker.client.session.sender import Sender
from broker.core.shard.contract import Context, Refusal
from broker.core.shard.limits import Limits
from broker.errors import refusal
from broker.protocol import AskLocks, LockNews, OpenLease, RenewLeases
from broker.services.locks.machine import LockMachine
from broker.wire.commands import LeaseExpire, LockBreak
from broker.wire.effects import LockNotification
from broker.wire.locks import Mode
from tests.broker.client.locks.simulated_lock_clients import command

pytestmark = pytest.mark.slow

TTL_MS = 2_000
SHARD = 1
STEPS = 150
CALM_STEP_MS = 100
CALM_STEPS = 150
"""Enough steps for a client to poll for lost notifications."""


class Caller:
    """A simulated application thread."""

    def __init__(self, part: LockRequests, agent: int, chance: Random) -> None:
        self._part, self._agent, self._chance = part, agent, chance
        self.waits_for: LockRequest | None = None
        self.is_last_round = self.has_ended = False
        self._life = self._rounds()

    def go_on(self) -> None:
        if self.waits_for is None or self.waits_for.done or self.waits_for.dropped:
            self.waits_for = next(self._life, None)
            if self.waits_for is not None:
                self._part.add(self.waits_for)

    def give_up(self) -> None:
        """Abandon the current request, even if it is done: a reply can race with a timeout."""
        if self.waits_for is not None:
            self._part.drop(self.waits_for)

    def _rounds(self) -> Iterator[LockRequest | None]:
        chance = self._chance
        while not self.is_last_round:
            taken: list[Acquire] = []
            for _ in range(chance.choice([1, 1, 2])):
                mode = chance.choice([Mode.SHARED, Mode.SHARED, Mode.EXCLUSIVE])
                acquire = Acquire(LockSpec("", chance.choice("ab"), mode, 0, TTL_MS), self._agent)
                yield acquire
                if acquire.dropped or acquire.error is not None:
                    break
                taken.append(acquire)
                if chance.random() < 0.5:
                    is_shared = acquire.value.mode is Mode.SHARED
                    yield Convert(acquire.value, Mode.EXCLUSIVE if is_shared else Mode.SHARED)
            for acquire in reversed(taken):
                if not acquire.value.lost:
                    self._part.add(Release(acquire, acquire.value))
            yield None
        self.has_ended = True


class Walk:
    """The clients, the state machine and the messages in transit between them."""

    def __init__(self, seed: int) -> None:
        self._chance = chance = Random(seed)
        self._now_ms = 1_000_000
        self._context = Context(1, 2, lambda vhost, name: 1, Limits())
        self.machine = LockMachine(self._context)
        self._senders = {session: Sender(lease_clock=lambda: self._now_ms) for session in (1, 2)}
        self.parts = {session: LockRequests(sender) for session, sender in self._senders.items()}
        agents = chance.choice([(1,), (1, 2), (1, 1)])
        self.callers = [Caller(part, at, chance) for part in self.parts.values() for at in agents]
        self._on_the_way: list[Callable[[], None]] = []
        self._renewed_ms: dict[tuple[int, int], int] = {}
        self._is_calm = False

    def step(self) -> None:
        """Run one client loop iteration with random actions and faults."""
        chance, on_the_way = self._chance, self._on_the_way
        self._now_ms += chance.choice([0, 0, 0, 0, 10, 10, 100, 700, 1_400])
        for caller in self.callers:
            if chance.random() < 0.08:
                caller.give_up()
            if chance.random() < 0.7:
                caller.go_on()
        if chance.random() < 0.02:
            self._apply(LockBreak(3, 1, 1, "/", "", chance.choice("ab"), 0))
        for _ in range(chance.choice([0, 1, 3, 10])):
            if on_the_way:
                on_the_way.pop(chance.choice([0, chance.randrange(len(on_the_way))]))()
        self._finish_turn()

    def calm_down(self) -> None:
        """Stop injecting faults and let the callers finish."""
        self._is_calm = True
        for caller in self.callers:
            caller.is_last_round = True
        for _ in range(CALM_STEPS):
            self._now_ms += CALM_STEP_MS
            for caller in self.callers:
                caller.go_on()
            while self._on_the_way:
                self._on_the_way.pop(0)()
            self._finish_turn()

    def _finish_turn(self) -> None:
        for session, part in self.parts.items():
            part.finish_turn(True)
            for op in self._senders[session].take(0):
                self._on_the_way.append(partial(self._arrive, session, op))
        for lease in list(self.machine.leases()):
            if self._now_ms > self._renewed_ms[lease.session, lease.id] + TTL_MS:
                self._apply(LeaseExpire(lease.session, lease.id, lease.renewals))

    def _arrive(self, session: int, op: Any) -> None:
        machine, sender = self.machine, self._senders[session]
        answer: Any
        if isinstance(op, RenewLeases):
            self._renewed_ms.update({(session, lease): self._now_ms for lease in op.leases})
            answer = [machine.lease(session, lease) is not None for lease in op.leases]
        elif isinstance(op, AskLocks):
            answer = [machine.request(session, request) for request in op.requests]
        else:
            if hasattr(op, "lease"):
                self._renewed_ms[session, op.lease] = self._now_ms
            answer = self._apply(command(op, session))
        if isinstance(answer, Refusal):
            error = refusal(answer.code, answer.text)
            self._on_the_way.append(partial(sender.reject, op.seq, error))
        else:
            value = SHARD if isinstance(op, OpenLease) else answer
            self._on_the_way.append(partial(sender.resolve, op.seq, value))

    def _apply(self, entry: Any) -> Any:
        self._context.effects = []
        answer = self.machine.commands()[type(entry)](entry)
        for told in self._context.effects:
            assert isinstance(told, LockNotification)
            if self._is_calm or self._chance.random() < 0.9:
                news = LockNews(SHARD, told.request, told.outcome, told.token, told.cycle)
                self._on_the_way.append(partial(self.parts[told.session].on_notification, news))
        return answer


def walk(seed: int) -> None:
    """Run one walk to completion and assert that no request or hold remains."""
    scene = Walk(seed)
    for _ in range(1 + seed % STEPS):
        scene.step()
    scene.calm_down()
    waiting = [(call.key, call.stage) for part in scene.parts.values() for call in part.calls()]
    assert not waiting, f"seed {seed}"
    assert all(caller.has_ended for caller in scene.callers), f"seed {seed}"
    assert not any(map(len, scene.parts.values())), f"seed {seed}"
    assert not any(part._by_seq for part in scene.parts.values()), f"seed {seed}"
    assert not len(scene.machine), f"seed {seed}"


@pytest.mark.parametrize("seeds", [1_000, pytest.param(20_000, marks=pytest.mark.long)])
@pytest.mark.timeout(600)
def test_all_callers_finish_and_no_lock_stays_held(seeds: int) -> None:
    for seed in range(seeds):
        walk(seed)
