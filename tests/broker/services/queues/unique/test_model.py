"""Property tests that compare deliveries and the fate of each call with a reference model."""

from typing import Any

import pytest
from hypothesis import Phase, settings
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, invariant, precondition, rule

from broker.wire import commands as c
from broker.wire import effects as e
from broker.wire.commands import Outcome
from broker.wire.queues import Ending
from broker.wire.unique import CallKind
from tests.broker.services.queues.machines import STARTS
from tests.broker.services.queues.unique.harness import PUBLISHER, QUEUE, UniqueShard
from tests.broker.services.queues.unique.model import Model, Terms
from tests.support.long_variants import long_variant

pytestmark = pytest.mark.slow

UNIQUE_IDS = 3
picks = st.integers(0, 1000)
calls = st.tuples(
    st.integers(1, UNIQUE_IDS),
    st.sampled_from([0, 0, 5]),
    st.sampled_from([0, 0, 0, 40, 500]),
    st.sampled_from([(0, 0), (0, 0), (30, 70), (100, 250)]),
    st.sampled_from([CallKind.NEW, CallKind.NEW, CallKind.NEW, CallKind.RESENT]),
)


class UniqueTasksAgree(RuleBasedStateMachine):
    """A worker either fetches, which shows the order, or has capacity for every unique ID."""

    def __init__(self) -> None:
        super().__init__()
        self.queue = UniqueShard()
        self.model = Model(self.queue.now_ms)
        self.session, self.is_subscribed = 10, False
        self.expected: list[int] = []

    def deliver(self) -> None:
        if self.is_subscribed:
            self.expected += iter(self.model.deliver_next, None)

    def apply(self, *commands: Any) -> None:
        self.deliver()
        self.queue.apply(*commands)
        assert sorted(self.queue.running) == sorted(self.expected)
        self.queue.out, self.expected = [], []

    @rule(some=st.lists(calls, min_size=1, max_size=4))
    def publish(self, some: list[Any]) -> None:
        commands = []
        for offset, (unique, priority, delay, debounce, kind) in enumerate(some):
            id, start = self.queue.next_id(offset), self.model.now + delay
            terms = Terms(priority, start)
            if debounce[0] and kind is CallKind.NEW:
                terms = Terms(priority, start + debounce[0], start + debounce[1])
            self.model.join(unique, id, terms, is_newest=kind is CallKind.NEW)
            self.deliver()
            commands.append(
                self.queue.enqueue(
                    id, unique, priority=priority, kind=kind, debounce=debounce, not_before_ms=start
                )
            )
        self.apply(*commands)

    @rule(ms=st.sampled_from([1, 29, 30, 40, 99, 250]))
    def wait(self, ms: int) -> None:
        due_ms = self.queue.shard.due_ms()
        self.model.now = self.queue.now_ms = self.model.now + ms
        self.deliver()
        assert not self.expected or (due_ms is not None and due_ms <= self.model.now)
        self.apply(c.Tick())

    @rule()
    def fetch(self) -> None:
        call = self.model.deliver_next()
        self.apply(c.Fetch(*self.queue.head(self.session), QUEUE))
        fetched = [each.id for each in self.queue.effects if isinstance(each, e.MessageFetched)]
        assert fetched == ([] if call is None else [call])

    @rule()
    def subscribe_or_lose_worker(self) -> None:
        self.is_subscribed = not self.is_subscribed
        if self.is_subscribed:
            self.apply(c.Subscribe(*self.queue.head(self.session), 1, QUEUE, UNIQUE_IDS))
            return
        for unique in list(self.model.running):
            self.model.requeue(unique)
        self.apply(c.SessionDown(self.session))
        self.session += 1

    @precondition(lambda self: self.model.running)
    @rule(pick=picks, outcome=st.sampled_from(Outcome))
    def settle(self, pick: int, outcome: Outcome) -> None:
        running = self.model.running
        unique = list(running)[pick % len(running)]
        outcomes = (outcome, Outcome.ENDED) if outcome in STARTS else (outcome,)
        ids = (running[unique][0],)
        for each in outcomes:
            if each in (Outcome.REQUEUE, Outcome.RELEASE):
                self.model.requeue(unique)
            elif each not in STARTS:
                del running[unique]
            self.apply(c.Settle(*self.queue.head(self.session), QUEUE, each, ids))

    @precondition(lambda self: self.model.copies)
    @rule(pick=picks, action=st.sampled_from(["revoke", "remove", "wake", "move", "purge"]))
    def operate(self, pick: int, action: str) -> None:
        model, head = self.model, self.queue.head(PUBLISHER)
        waiting = [(unique, id) for unique, copy in model.copies.items() for id in copy.calls]
        unique, id = waiting[pick % len(waiting)]
        copy = model.copies[unique]
        if action == "revoke":
            model.remove(unique, [id], Ending.WITHDRAWN)
            self.apply(c.Revoke(*head, (id,)))
        elif action == "remove":
            model.remove(unique, copy.calls if id == min(copy.calls) else [id], Ending.DELETED)
            self.apply(c.Remove(*head, QUEUE, (id,)))
        elif action == "wake":
            copy.terms.append(Terms(0, model.now))
            self.apply(c.Wake(*head, QUEUE, (id,)))
        elif action == "move":
            newest = model.merge(unique)
            self.apply(c.Move(*head, QUEUE, (id,), "", "other"))
            assert self.queue.queues.holds(QUEUE, newest)
            (started,) = [x for x in self.queue.effects if isinstance(x, e.TransferStarted)]
            self.apply(c.Transferred((started.number,)))
        else:
            for unique, copy in list(model.copies.items()):
                model.remove(unique, copy.calls, Ending.PURGED)
            self.apply(c.Purge(*head, QUEUE))

    @invariant()
    def fates_agree(self) -> None:
        model = self.model
        assert {id: self.queue.fate(id) for id in model.fates} == model.fates
        present = [id for copy in model.copies.values() for id in copy.calls]
        present += [id for id, _ in model.running.values()]
        assert sorted(self.queue.queues.messages(QUEUE)) == sorted(present)


TestUniqueTasksAgree = UniqueTasksAgree.TestCase
TestUniqueTasksAgree.settings = settings(
    max_examples=30,
    stateful_step_count=50,
    report_multiple_bugs=False,
    phases=[Phase.reuse, Phase.generate],
)
TestUniqueTasksAgreeAtLength = long_variant(TestUniqueTasksAgree)
