"""Property tests that compare fair scheduling in the state machine with a reference model.

A second replica is restored from a snapshot before each entry and must reach the same state.
"""

from collections import Counter
from itertools import count
from typing import Any

import pytest
from hypothesis import Phase, settings
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, initialize, invariant, precondition, rule

from broker.services.queues.machine import QueueMachine
from broker.wire import commands as c
from broker.wire import effects as e
from broker.wire.commands import Outcome, command_id
from broker.wire.features import Release
from broker.wire.key_limits import NO_LIMITS, KeyLimits, Rate
from broker.wire.keys import KEY_LOGGED, KeySettings
from broker.wire.queues import AWAITED
from broker.wire.settings import QueueSettings
from tests.broker.services.queues.fairness.model import Message, Model
from tests.broker.services.queues.machines import STARTS, machine
from tests.support.long_variants import long_variant

pytestmark = pytest.mark.slow

QUEUE, PUBLISHER = 1, 7

keys = st.sampled_from(["a", "a", "b", "c", ""])
few = st.none() | st.integers(1, 3)
rates = st.none() | st.builds(Rate, st.integers(1, 3), st.sampled_from([100, 400]))
limits = st.builds(KeyLimits, few, few, rates, rates, st.sampled_from([None, 0, 30]))
times = st.sampled_from([0, 1, 29, 70, 100, 330])
picks = st.integers(0, 1000)


class KeysAgree(RuleBasedStateMachine):
    def __init__(self) -> None:
        super().__init__()
        self.shard, self.model = machine(), Model()
        self.shard.features = Release.V0_6
        self.seqs, self.sessions = count(1), count(10)
        self.model.now = 1000

    def head(self, session: int) -> tuple[int, int, int]:
        seq = next(self.seqs)
        return session, seq, seq

    def begin_entry(self) -> Model:
        self.model.index += 1
        return self.model

    def apply(self, *commands: Any) -> list[Any]:
        model, twin = self.model, machine()
        model.deliver()
        twin.restore(self.shard.snapshot())
        effects = self.shard.apply(model.index, model.now, list(commands))
        assert twin.apply(model.index, model.now, list(commands)) == effects
        assert twin.snapshot() == self.shard.snapshot()
        delivered = [each for each in effects if isinstance(each, e.Deliver)]
        assert [(d.session, d.id, d.count, bool(d.ending)) for d in delivered] == model.delivered
        model.delivered.clear()
        self.shard.check()
        return effects

    def held(self, pick: int) -> Message:
        return self.model.out[pick % len(self.model.out)]

    @initialize(limits=limits, window=st.integers(1, 4))
    def create(self, limits: KeyLimits, window: int) -> None:
        self.begin_entry().limits = limits
        self.apply(c.QueueCreate(QUEUE, 0, None, QueueSettings(limits=limits)))
        self.subscribe(window)

    @rule(
        some=st.lists(st.tuples(keys, st.sampled_from([0, 0, 0, 5])), min_size=1, max_size=5),
        kind=st.sampled_from(["", "", "", "not_before_ms", "ttl_ms"]),
    )
    def publish(self, some: list[tuple[str, int]], kind: str) -> None:
        model, commands = self.begin_entry(), []
        for offset, (key, priority) in enumerate(some):
            message = Message(command_id(model.index, offset), key, priority)
            options: dict[str, Any] = {KEY_LOGGED: key} if key else {}
            options["key"] = message.id | (AWAITED if offset % 2 else 0)
            if kind == "not_before_ms":
                message.due_ms = options[kind] = model.now + 100
                model.scheduled.append(message)
            else:
                if kind:
                    options[kind], message.expires_ms = 150, model.now + 150
                model.make_ready(message)
                model.deliver()
            commands.append(
                c.Enqueue(*self.head(PUBLISHER), (QUEUE,), "", "", priority, options, b"")
            )
        self.apply(*commands)

    @precondition(lambda self: len(self.model.windows) < 3)
    @rule(window=st.integers(1, 3))
    def subscribe(self, window: int) -> None:
        model, session = self.begin_entry(), next(self.sessions)
        model.windows[session] = window
        model.line_up(session)
        self.apply(c.Subscribe(*self.head(session), 1, QUEUE, window))

    @rule()
    def fetch(self) -> None:
        model, session = self.begin_entry(), next(self.sessions)
        if (message := model.first()) is not None:
            model.hand_out(message, session)
        effects = self.apply(c.Fetch(*self.head(session), QUEUE))
        fetched = [each.id for each in effects if isinstance(each, e.MessageFetched)]
        assert fetched == ([] if message is None else [message.id])

    @rule(ms=times)
    def wait(self, ms: int) -> None:
        model, due_ms = self.begin_entry(), self.shard.due_ms()
        model.pass_time(model.now + ms)
        assert not model.delivered or (due_ms is not None and due_ms <= model.now)
        self.apply(c.Tick())

    @precondition(lambda self: self.model.out)
    @rule(
        pick=picks, outcome=st.sampled_from([*sorted({*Outcome} - {Outcome.UNMARK}), Outcome.ACK])
    )
    def settle(self, pick: int, outcome: Outcome) -> None:
        model, message = self.begin_entry(), self.held(pick)
        command = c.Settle(*self.head(message.session), QUEUE, outcome, (message.id, message.id))
        if outcome in STARTS:
            message.has_begun = True
            if outcome is Outcome.BEGUN:
                model.start(message)
            model.line_up(message.session)
        elif outcome is Outcome.RELEASE:
            message.count -= 1
            model.put_back(message)
            model.undo(message)
        else:
            if outcome is Outcome.REQUEUE:
                model.put_back(message)
            model.end(message)
        self.apply(command)

    @precondition(lambda self: self.model.out)
    @rule(pick=picks, is_stale=st.sampled_from([False, False, True]))
    def start(self, pick: int, is_stale: bool) -> None:
        model, message = self.begin_entry(), self.held(pick)
        if not is_stale:
            model.start(message)
        token = message.token - is_stale
        self.apply(c.Start(*self.head(message.session), QUEUE, message.id, token))

    @precondition(lambda self: self.model.out)
    @rule(pick=picks, ms=times)
    def hold(self, pick: int, ms: int) -> None:
        model, message = self.begin_entry(), self.held(pick)
        command = c.Hold(*self.head(message.session), QUEUE, message.id, message.token, ms)
        model.start(message)
        if message.runs_as is not None:
            model.held[message.key] = max(model.held[message.key], model.now + ms)
        message.count -= 1
        model.put_back(message)
        model.undo(message)
        self.apply(command)

    @precondition(lambda self: self.model.out)
    @rule(pick=picks)
    def lose_worker(self, pick: int) -> None:
        model, session = self.begin_entry(), self.held(pick).session
        model.windows.pop(session, None)
        model.line = [each for each in model.line if each != session]
        for has_begun in self.order_of_holders(session):
            held = [m for m in model.out if (m.session, m.has_begun) == (session, has_begun)]
            held.sort(key=lambda message: message.id)
            for message in held:
                if has_begun:
                    message.is_ending, message.is_revoked, message.expires_ms = True, False, None
                model.put_back(message)
            for message in held:
                model.end(message)
        self.apply(c.SessionDown(session))

    def order_of_holders(self, session: int) -> list[bool]:
        """Return whether each holder of the session's messages is for started tasks, in order."""
        consumers = [
            consumer for _, consumer, _ in self.shard[QueueMachine].view.in_flight_messages(session)
        ]
        return list(dict.fromkeys(consumer == -2 for consumer in consumers))

    @precondition(lambda self: self.model.ready or self.model.out)
    @rule(pick=picks)
    def revoke(self, pick: int) -> None:
        model = self.begin_entry()
        messages = [*model.ready, *model.scheduled, *model.out]
        message = messages[pick % len(messages)]
        is_awaited, is_out = message.id % 2, message in model.out
        if is_out and not is_awaited:
            message.is_revoked = True
        elif not message.is_ending:
            for waiting in (model.ready, model.scheduled):
                if message in waiting:
                    waiting.remove(message)
            if is_awaited:
                message.is_ending, message.expires_ms = True, None
                if not is_out:
                    model.make_ready(message)
        self.apply(c.Revoke(*self.head(PUBLISHER), (message.id,)))

    @rule(is_meant=st.sampled_from([False, False, False, True]))
    def purge(self, is_meant: bool) -> None:
        if is_meant:
            model = self.begin_entry()
            model.ready, model.scheduled = [], []
            self.apply(c.Purge(*self.head(PUBLISHER), QUEUE))

    @rule(limits=limits | st.just(NO_LIMITS))
    def configure(self, limits: KeyLimits) -> None:
        model = self.begin_entry()
        model.change(limits, "", model.settings[""])
        self.apply(c.Configure(QUEUE, QueueSettings(limits=limits), model.index))

    @rule(key=keys, own=st.builds(KeySettings, st.sampled_from([1, 1, 2, 3]), few, rates))
    def set_key(self, key: str, own: KeySettings) -> None:
        model = self.begin_entry()
        model.change(model.limits, key, own)
        self.apply(c.KeyChange(*self.head(PUBLISHER), QUEUE, key, own))

    @rule(key=keys, ms=times)
    def hold_key(self, key: str, ms: int) -> None:
        model = self.begin_entry()
        model.held[key] = model.now + ms
        self.apply(c.KeyChange(*self.head(PUBLISHER), QUEUE, key, hold_ms=ms))

    @invariant()
    def counts_agree(self) -> None:
        model, turns = self.model, self.shard[QueueMachine].view.scheduler_of(QUEUE)
        if turns is not None:
            ready = Counter(each.key for each in model.ready if not each.is_ending)
            assert {key.name: key.ready for key in turns.largest(9) if key.ready} == ready
            for key in turns.by_name.values():
                assert key.running == model.running(key.name)
                assert bool(turns.blocking_limit(key, model.now)) != model.may_run(key.name)


TestKeysAgree = KeysAgree.TestCase
# Shrinking is disabled because it takes minutes for this model.
TestKeysAgree.settings = settings(
    max_examples=100,
    stateful_step_count=60,
    report_multiple_bugs=False,
    phases=[Phase.reuse, Phase.generate],
)
TestKeysAgreeAtLength = long_variant(TestKeysAgree)
