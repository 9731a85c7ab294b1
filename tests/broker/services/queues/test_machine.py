"""Property tests that compare the queue state machine with a model made of plain lists.

The model finds the next message by sorting and keeps each message in exactly one state: ready, in
flight or removed. It shares only the commands with the state machine.
"""

from dataclasses import dataclass, field

import pytest
from hypothesis import settings
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, initialize, invariant, precondition, rule

from broker.services.queues.machine import QueueMachine
from broker.wire import commands as c
from broker.wire import effects as e
from broker.wire.commands import command_id
from broker.wire.queues import Ending
from tests.broker.services.queues.machines import LIMITS, machine
from tests.support.long_variants import long_variant

QUEUES = (1, 2)
SESSIONS = (8, 9, 10)
PUBLISHER = 7


@dataclass
class Message:
    id: int
    queue: int
    priority: int
    count: int = 0  # number of deliveries
    holder: tuple[int, int] | None = None  # (session, consumer)
    since: int = 0  # index of the entry that delivered it
    ending: int = 0


@dataclass
class Model:
    messages: list[Message] = field(default_factory=list)
    windows: dict[tuple[int, int], tuple[int, int]] = field(default_factory=dict)
    enqueued: int = 0
    settled: int = 0

    def ready(self, queue: int) -> list[Message]:
        """Return the ready messages in delivery order."""
        ready = [m for m in self.messages if m.queue == queue and m.holder is None]
        return sorted(ready, key=lambda m: (-m.priority, m.id))

    def held_by(self, session: int, consumer: int | None = None) -> list[Message]:
        return [
            m
            for m in self.messages
            if m.holder is not None and m.holder[0] == session and consumer in (None, m.holder[1])
        ]

    def has_room(self, queue: int) -> list[tuple[int, int]]:
        return [
            key
            for key, (of, window) in self.windows.items()
            if of == queue and len(self.held_by(*key)) < window
        ]

    def delivered(self, effect: e.Deliver, index: int) -> None:
        """Check a delivery and apply it to the model."""
        key = (effect.session, effect.consumer)
        first = self.ready(effect.queue)[0]
        assert effect.id == first.id, "not the first ready message"
        assert key in self.has_room(effect.queue), "the prefetch window is full"
        first.holder = key
        first.count += 1
        assert effect.count == first.count
        assert effect.token == index
        assert effect.ending == first.ending
        first.since = index


class MachineAgainstModel(RuleBasedStateMachine):
    @initialize()
    def start(self) -> None:
        self.machines = [machine(), machine()]  # the second is repeatedly restored
        self.model = Model()
        self.index = 0
        self.seq = 0
        self.consumer = 0
        self.past: list[c.AnyCommand] = []
        self.apply(*(c.QueueCreate(queue, 0, None) for queue in QUEUES))

    # --- helpers --------------------------------------------------------------------------

    def apply(self, *commands: c.AnyCommand) -> list[e.Effect]:
        self.index += 1
        effects = self.machines[0].apply(self.index, self.index, list(commands))
        assert self.machines[1].apply(self.index, self.index, list(commands)) == effects
        self.past += commands
        return effects

    def next_seq(self) -> int:
        self.seq += 1
        return self.seq

    def follow(self, effects: list[e.Effect]) -> None:
        """Check the deliveries that end a rule, and that no deliverable message remains."""
        for effect in effects:
            assert isinstance(effect, e.Deliver), effect
            self.model.delivered(effect, self.index)
        for queue in QUEUES:
            assert not (self.model.ready(queue) and self.model.has_room(queue))

    # --- rules ----------------------------------------------------------------------------

    @rule(queues=st.sampled_from([(1,), (2,), (1, 2)]), priority=st.integers(0, 9))
    def publish(self, queues: tuple[int, ...], priority: int) -> None:
        seq = self.next_seq()
        command = c.Enqueue(PUBLISHER, seq, 0, queues, "", "", priority, None, b"")
        first, *rest = self.apply(command)
        assert first == e.Confirm(PUBLISHER, seq)
        id = command_id(self.index, 0)
        self.model.messages += [Message(id, queue, priority) for queue in queues]
        self.model.enqueued += len(queues)
        self.follow(rest)

    @rule(
        session=st.sampled_from(SESSIONS),
        queue=st.sampled_from(QUEUES),
        window=st.integers(0, 8),
    )
    def subscribe(self, session: int, queue: int, window: int) -> None:
        seq = self.next_seq()
        self.consumer += 1
        command = c.Subscribe(session, seq, 0, self.consumer, queue, window)
        first, *rest = self.apply(command)
        assert first == e.Reply(session, seq, (1, queue))
        self.model.windows[session, self.consumer] = (queue, min(window, LIMITS.window_max))
        self.follow(rest)

    @precondition(lambda self: self.model.windows)
    @rule(data=st.data())
    def unsubscribe(self, data: st.DataObject) -> None:
        key = data.draw(st.sampled_from(list(self.model.windows)))
        del self.model.windows[key]
        seq = self.next_seq()
        assert self.apply(c.Unsubscribe(key[0], seq, 0, key[1])) == [e.Confirm(key[0], seq)]

    @precondition(lambda self: self.model.windows)
    @rule(data=st.data(), window=st.integers(0, 8))
    def credit(self, data: st.DataObject, window: int) -> None:
        session, consumer = data.draw(st.sampled_from(list(self.model.windows)))
        queue, _ = self.model.windows[session, consumer]
        self.model.windows[session, consumer] = (queue, min(window, LIMITS.window_max))
        seq = self.next_seq()
        first, *rest = self.apply(c.Credit(session, seq, 0, consumer, window))
        assert first == e.Confirm(session, seq)
        self.follow(rest)

    @precondition(lambda self: any(m.holder for m in self.model.messages))
    @rule(
        data=st.data(),
        outcome=st.sampled_from([each for each in c.Outcome if each < c.Outcome.MARK]),
        session=st.sampled_from(SESSIONS),
        queue=st.sampled_from(QUEUES),
    )
    def settle(self, data: st.DataObject, outcome: c.Outcome, session: int, queue: int) -> None:
        """Settle IDs from any session; only this session's messages may be affected."""
        known = [m.id for m in self.model.messages if m.holder]
        ids = data.draw(st.lists(st.sampled_from(known), min_size=1, max_size=5))
        mine = [m for m in self.model.held_by(session) if m.queue == queue and m.id in ids]
        for m in mine:
            if outcome is c.Outcome.BEGUN:
                m.holder = (session, -2)
                continue
            m.holder = None
            if outcome is c.Outcome.RELEASE:
                m.count -= 1
            elif outcome is not c.Outcome.REQUEUE:
                self.model.messages.remove(m)
                self.model.settled += 1
        seq = self.next_seq()
        first, *rest = self.apply(c.Settle(session, seq, 0, queue, outcome, tuple(ids)))
        assert first == e.Confirm(session, seq)
        self.follow(rest)

    @rule(session=st.sampled_from(SESSIONS), queue=st.sampled_from(QUEUES))
    def fetch(self, session: int, queue: int) -> None:
        seq = self.next_seq()
        command = c.Fetch(session, seq, 0, queue)
        (answer,) = self.apply(command)
        ready = self.model.ready(queue)
        if not ready:
            assert answer == e.Reply(session, seq, None)
            return
        ready[0].holder = (session, -1)
        ready[0].count += 1
        ready[0].since = self.index
        first = ready[0]
        left = len(ready) - 1
        expected = e.MessageFetched(session, seq, queue, first.id, first.count, left, self.index)
        assert answer == expected
        assert self.apply(command) == [expected]

    @rule(session=st.sampled_from(SESSIONS), queue=st.sampled_from(QUEUES))
    def purge(self, session: int, queue: int) -> None:
        seq = self.next_seq()
        ready = self.model.ready(queue)
        expected = [e.Reply(session, seq, len(ready))]
        assert self.apply(c.Purge(session, seq, 0, queue)) == expected
        for m in ready:
            self.model.messages.remove(m)
        self.model.settled += len(ready)

    @rule(session=st.sampled_from(SESSIONS))
    def session_down(self, session: int) -> None:
        for m in self.model.held_by(session):
            if m.holder == (session, -2):
                m.ending = Ending.LOST
            m.holder = None
        for key in [key for key in self.model.windows if key[0] == session]:
            del self.model.windows[key]
        # After the session ends, its operations are no longer recognized as duplicates.
        effects = self.apply(c.SessionDown(session))
        self.past = [p for p in self.past if getattr(p, "session", None) != session]
        self.follow(effects)

    @rule(session=st.sampled_from(SESSIONS), data=st.data())
    def attach(self, session: int, data: st.DataObject) -> None:
        mine = [(m.queue, m.id) for m in self.model.held_by(session)]
        held = data.draw(st.lists(st.sampled_from(mine), max_size=5)) if mine else []
        seq = self.next_seq()
        *sent, last = self.apply(c.Attach(session, seq, 0, tuple(held)))
        assert last == e.Confirm(session, seq)
        assert sent == [
            e.Deliver(session, m.holder[1], m.queue, m.id, m.count, m.since, m.ending)
            for m in sorted(
                self.model.held_by(session), key=lambda m: (m.since, -m.priority, m.id, m.queue)
            )
            if m.holder is not None and m.holder[1] >= 0 and (m.queue, m.id) not in held
        ]

    @precondition(lambda self: self.past)
    @rule(data=st.data())
    def repeat(self, data: st.DataObject) -> None:
        """Repeat an earlier command, which must yield one response and change nothing."""
        command = data.draw(st.sampled_from(self.past))
        before = [(m.id, m.count, m.holder) for m in self.model.messages]
        effects = self.apply(command)
        if not isinstance(command, c.QueueCreate):
            assert len(effects) == 1 and not isinstance(effects[0], e.Deliver)
        assert before == [(m.id, m.count, m.holder) for m in self.model.messages]

    @rule(low=st.integers(0, 60), length=st.integers(0, 60))
    def look_for_the_living(self, low: int, length: int) -> None:
        first, last = command_id(low, 0), command_id(low + length, 0)
        for this in self.machines:
            inside = [m.id for m in self.model.messages if first <= m.id <= last]
            assert list(this.ids_between(first, last)) == sorted(set(inside))
            assert this.count_between(first, last) == len(inside)

    @rule()
    def restart(self) -> None:
        """Replace the second replica with one restored from a snapshot."""
        snapshot = self.machines[0].snapshot()
        self.machines[1] = machine()
        self.machines[1].restore(snapshot)

    # --- invariants -----------------------------------------------------------------------

    @invariant()
    def agrees_with_model(self) -> None:
        if not hasattr(self, "model"):
            return
        this, model = self.machines[0], self.model
        this.check()
        total = 0
        for queue in QUEUES:
            ready, out, consumers = this[QueueMachine].view.counts(queue)
            assert ready == len(model.ready(queue))
            assert out == sum(m.queue == queue and m.holder is not None for m in model.messages)
            assert consumers == sum(of == queue for of, _ in model.windows.values())
            ids = sorted(m.id for m in model.messages if m.queue == queue)
            assert sorted(this[QueueMachine].view.messages(queue)) == ids
            assert all(this[QueueMachine].view.holds(queue, id) for id in ids)
            total += ready + out
        assert model.enqueued == total + model.settled
        for session in SESSIONS:
            held = sorted((m.queue, m.holder[1], m.id) for m in model.held_by(session) if m.holder)
            assert sorted(this[QueueMachine].view.in_flight_messages(session)) == held

    @invariant()
    def replicas_agree(self) -> None:
        if hasattr(self, "machines"):
            assert self.machines[0].state_hash() == self.machines[1].state_hash()


TestMachineAgainstModel = pytest.mark.slow(MachineAgainstModel.TestCase)
TestMachineAgainstModel.settings = settings(max_examples=60, stateful_step_count=40, deadline=None)
TestMachineAgainstModelAtLength = long_variant(TestMachineAgainstModel)


def test_internal_count_does_not_mark_queue_as_used() -> None:
    counted = machine()
    counted.apply(1, 1, [c.QueueCreate(1, 0, None)])
    before = counted[QueueMachine].save()
    counted.apply(2, 2, [c.Count(0, 1, 0, 1)])
    assert counted[QueueMachine].save() == before
    counted.apply(3, 3, [c.Count(PUBLISHER, 1, 0, 1)])
    assert counted[QueueMachine].save() != before
