"""Hypothesis test of lock replies, notifications and views against the reference model.

Two replicas apply every entry, and the second is repeatedly restored from a snapshot.
"""

from typing import Any

import pytest
from hypothesis import settings
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, initialize, invariant, precondition, rule

from broker.core.shard.limits import Limits
from broker.core.shard.machine import ShardMachine
from broker.server.services import MACHINES
from broker.services.locks.machine import LockMachine
from broker.services.locks.views import lock_view, mode_word, page_of
from broker.wire import commands as c
from broker.wire import effects as e
from broker.wire.locks import LockOutcome, LocksQuestion, LockView
from tests.broker.services.locks.lock_model import Lock, Model, P, S, X
from tests.support.long_variants import long_variant

pytestmark = pytest.mark.slow

MODES = {"a": (S, X), "b": (S, X), "c": (S, X), "p": (P,), "q": (P,)}
LIMITS = {"p": 1, "q": 2}
OWNERS = st.sampled_from([(1, 0), (2, 0), (3, 0), (4, 0), (1, 1)])
NAMES = st.sampled_from(sorted(MODES))
WAITS = st.sampled_from([-1, -1, -1, 20, 5, 0])
LEASES = st.sampled_from([1, 1, 1, 2])
TTLS = st.sampled_from([1000, 2000])
TOKENS = st.sampled_from(["any", "right", "wrong"])


def machine() -> ShardMachine:
    return ShardMachine(MACHINES, shard=1, shards=2, limits=Limits(), place=lambda vhost, name: 1)


class LocksAgainstModel(RuleBasedStateMachine):
    @initialize()
    def start(self) -> None:
        self.machines = [machine(), machine()]
        self.model = Model()
        self.index = self.seq = 0
        self.now = 1
        self.ids = {1: 1, 2: 2, 3: 3, 4: 4}  #: an ended session is replaced by one with a higher ID
        self.said: dict[tuple[int, int], e.Effect] = {}
        self.last: Any = None
        for session in self.ids:
            for lease in (1, 2):
                self.do(c.LeaseOpen(*self.head(session), lease, 1000))

    # --- helpers --------------------------------------------------------------------------

    def head(self, session: int) -> tuple[int, int, int]:
        self.seq += 1
        return self.ids[session], self.seq, 0

    def do(self, command: Any) -> None:
        self.index += 1
        one, other = (each.apply(self.index, self.now, [command]) for each in self.machines)
        assert one == other
        for each in one:
            if isinstance(each, e.Reply | e.Refuse | e.Confirm):
                self.said[each.session, each.seq] = each
        self.model.step(self.now, command, one)
        self.last = command

    def holds(self) -> list[tuple[str, Any]]:
        return [(name, hold) for name, lock in self.model.locks.items() for hold in lock.holds]

    def waits(self) -> list[tuple[str, Any]]:
        return [(name, wait) for name, lock in self.model.locks.items() for wait in lock.queue]

    # --- rules ----------------------------------------------------------------------------

    @rule(owner=OWNERS, name=NAMES, data=st.data(), wait=WAITS, lease=LEASES)
    def acquire(self, owner: tuple[int, int], name: str, data: Any, wait: int, lease: int) -> None:
        mode = data.draw(st.sampled_from(MODES[name]))
        limit = LIMITS.get(name, 0)
        if data.draw(st.integers(0, 19)) == 0:
            mode, limit = (P, 3) if not limit else (X, 0)
        delay = data.draw(st.sampled_from([0, 0, 10]))
        head = self.head(owner[0])
        self.do(c.LockAcquire(*head, lease, "/", "", name, mode, limit, owner[1], wait, delay, ""))

    @precondition(lambda self: self.holds())
    @rule(owner=OWNERS, data=st.data())
    def want_what_is_held(self, owner: tuple[int, int], data: Any) -> None:
        name, _ = data.draw(st.sampled_from(self.holds()))
        self.want(owner, name, data.draw(st.sampled_from(MODES[name])))

    @precondition(lambda self: self.waits())
    @rule(data=st.data())
    def want_what_a_waiter_holds(self, data: Any) -> None:
        """Make a holder request a lock that a waiter holds, which tends to create cycles."""
        _, wait = data.draw(st.sampled_from(self.waits()))
        of_waiter = [name for name, hold in self.holds() if hold.owner == wait.owner]
        if of_waiter:
            name = data.draw(st.sampled_from(of_waiter))
            _, other = data.draw(st.sampled_from(self.holds()))
            if other.owner[0] not in self.model.over:
                self.want(other.owner, name, data.draw(st.sampled_from(MODES[name])), real=True)

    def want(self, owner: tuple[int, int], name: str, mode: int, *, real: bool = False) -> None:
        """Request a lock. With `real`, `owner` contains a session ID instead of a slot."""
        self.seq += 1
        session = owner[0] if real else self.ids[owner[0]]
        limit = LIMITS.get(name, 0)
        lock = ("/", "", name, mode, limit, owner[1], -1, 0, "")
        self.do(c.LockAcquire(session, self.seq, 0, 1, *lock))

    @precondition(lambda self: self.holds())
    @rule(data=st.data(), token=TOKENS)
    def release(self, data: Any, token: str) -> None:
        if data.draw(st.integers(0, 15)) == 0:
            owner = data.draw(OWNERS)
            return self.release_of((self.ids[owner[0]], owner[1]), data.draw(NAMES), 0)
        name, hold = data.draw(st.sampled_from(self.holds()))
        said = {"any": 0, "right": hold.token, "wrong": hold.token - 1}[token]
        return self.release_of(hold.owner, name, said)

    def release_of(self, owner: tuple[int, int], name: str, token: int) -> None:
        self.seq += 1
        if owner[0] not in self.model.over:
            self.do(c.LockRelease(owner[0], self.seq, 0, "/", "", name, owner[1], token))

    @precondition(lambda self: self.holds())
    @rule(data=st.data(), mode=st.sampled_from([X, X, S]), wait=WAITS)
    def convert(self, data: Any, mode: int, wait: int) -> None:
        name, hold = data.draw(st.sampled_from(self.holds()))
        (session, agent), self.seq = hold.owner, self.seq + 1
        if session not in self.model.over:
            self.do(c.LockConvert(session, self.seq, 0, "/", "", name, agent, mode, wait))

    @precondition(lambda self: self.waits())
    @rule(data=st.data())
    def cancel(self, data: Any) -> None:
        _, wait = data.draw(st.sampled_from(self.waits()))
        self.seq += 1
        self.do(c.LockCancel(wait.owner[0], self.seq, 0, wait.request))

    @rule(session=st.integers(1, 4), ago=st.integers(-3, 20))
    def cancel_what_may_be_over(self, session: int, ago: int) -> None:
        head = self.head(session)
        self.do(c.LockCancel(*head, head[1] - ago))

    @precondition(lambda self: any(session in self.model.over for session, _ in self.model.leases))
    @rule()
    def expire_what_is_left(self) -> None:
        for (session, lease), (_, renewals) in list(self.model.leases.items()):
            if session in self.model.over:
                self.do(c.LeaseExpire(session, lease, renewals))

    @rule(data=st.data(), session=st.integers(1, 4), lease=LEASES)
    def strike(self, data: Any, session: int, lease: int) -> None:
        """Run a destructive step. These share one rule so that state can accumulate."""
        match data.draw(st.integers(0, 7)):
            case 0:
                known = self.model.leases.get((self.ids[session], lease), [0, 0])
                self.do(c.LeaseExpire(self.ids[session], lease, known[1]))
                self.do(c.LeaseOpen(*self.head(session), lease, 1000))
            case 1:
                known = self.model.leases.get((self.ids[session], lease), [0, 0])
                self.do(c.LeaseExpire(self.ids[session], lease, known[1] - 1))
            case 2:
                self.do(c.LeaseClose(*self.head(session), lease))
                self.do(c.LeaseOpen(*self.head(session), lease, 1000))
            case 3:
                self.do(c.LeaseOpen(*self.head(session), lease, data.draw(TTLS)))
            case 4:
                self.do(c.SessionDown(self.ids[session]))
                self.ids[session] = max(self.ids.values()) + 1
                for each in (1, 2):
                    self.do(c.LeaseOpen(*self.head(session), each, 1000))
            case _:
                self.strike_at(data.draw(NAMES), data)

    def strike_at(self, name: str, data: Any) -> None:
        lock = self.model.locks.get(name)
        tokens = [0, *(hold.token for hold in lock.holds)] if lock is not None else [0]
        self.do(c.LockBreak(*self.head(1), "/", "", name, data.draw(st.sampled_from(tokens))))

    @rule(by=st.sampled_from([1, 5, 10, 25]))
    def pass_time(self, by: int) -> None:
        self.now += by
        self.do(c.Tick())

    @precondition(lambda self: self.machines[0][LockMachine].due_ms() is not None)
    @rule()
    def tick_when_due(self) -> None:
        due = self.machines[0][LockMachine].due_ms()
        assert due is not None
        self.now = max(self.now, due)
        self.do(c.Tick())

    @precondition(lambda self: hasattr(self.last, "seq"))
    @rule()
    def repeat(self) -> None:
        """Repeat the last command, which must get the same reply and change nothing."""
        before = self.machines[0][LockMachine].state()
        self.index += 1
        effects = [each.apply(self.index, self.now, [self.last]) for each in self.machines]
        if self.last.session not in self.model.over:
            assert effects[0] == effects[1] == [self.said[self.last.session, self.last.seq]]
        assert self.machines[0][LockMachine].state() == before

    @rule()
    def restore(self) -> None:
        snapshot = self.machines[0].snapshot()
        self.machines[1] = machine()
        self.machines[1].restore(snapshot)
        assert self.machines[1].snapshot() == snapshot

    # --- invariants -----------------------------------------------------------------------

    @invariant()
    def replicas_agree(self) -> None:
        for each in self.machines:
            each.check()
        assert self.machines[0].snapshot() == self.machines[1].snapshot()

    def page(self, *, waited_only: bool = False) -> list[LockView]:
        question = LocksQuestion("/", None, "", waited_only, None, 100)
        page = page_of(self.machines[0][LockMachine].registry, question)
        assert page.next is None
        return page.locks

    @invariant()
    def what_is_shown_is_so(self) -> None:
        locks, model = self.machines[0][LockMachine], self.model
        assert len(locks) == len(model.locks)
        assert locks.registry.waiters == len(self.waits()) and locks.registry.holds == len(
            self.holds()
        )
        views = self.page()
        assert [view.name for view in views] == sorted(model.locks)
        for name, lock in model.locks.items():
            found = locks.registry.lock("/", "", name)
            assert found is not None
            assert_shown(lock_view(found), lock)
        waited = self.page(waited_only=True)
        assert [view for view in views if view.waiters] == waited
        leases = {(view.session, view.id): [view.ttl_ms, view.renewals] for view in locks.leases()}
        assert leases == model.leases
        for session, lease in leases:
            view_of = locks.lease(session, lease)
            assert view_of is not None
            held = [1 for _, h in self.holds() if (h.owner[0], h.lease) == (session, lease)]
            waiting = [1 for _, w in self.waits() if (w.owner[0], w.lease) == (session, lease)]
            assert (len(view_of.holds), len(view_of.waits)) == (len(held), len(waiting))

    @invariant()
    def requests_stand_as_they_do(self) -> None:
        locks = self.machines[0][LockMachine]
        for _, hold in self.holds():
            found = locks.request(hold.owner[0], hold.request)
            assert found == (LockOutcome.GRANTED, hold.token, None)
        for _, wait in self.waits():
            found = locks.request(wait.owner[0], wait.request)
            assert found == (LockOutcome.WAITING, 0, None)
        for session, ended in self.model.ended.items():
            for request, how in ended.items():
                assert locks.request(session, request)[:2] == how

    @invariant()
    def what_ends_by_time_is_due(self) -> None:
        times = [lock.free_at for lock in self.model.locks.values() if lock.free_at]
        times += [wait.deadline for _, wait in self.waits() if wait.deadline is not None]
        assert self.machines[0][LockMachine].due_ms() == min(times, default=None)


def assert_shown(view: LockView, lock: Lock) -> None:
    assert (view.limit, view.free_at_ms or 0) == (lock.limit, lock.free_at)
    mode = lock.mode if lock.holds or not lock.queue else lock.queue[0].mode
    assert view.mode == mode_word(mode)
    assert [
        (each.by.session, each.by.agent, each.count, each.token, each.lease)
        for each in view.holders
    ] == [(*hold.owner, hold.count, hold.token, hold.lease) for hold in lock.holds]
    assert [
        (each.by.session, each.by.agent, each.mode, each.request, each.deadline_ms)
        for each in view.waiters
    ] == [
        (*wait.owner, mode_word(wait.mode), wait.request, wait.deadline or None)
        for wait in lock.queue
    ]


TestLocksAgainstModel = LocksAgainstModel.TestCase
TestLocksAgainstModel.settings = settings(max_examples=25, stateful_step_count=60)
TestLocksAgainstModelAtLength = long_variant(TestLocksAgainstModel)
