"""Property tests that each message is in exactly one state until a rule removes it.

Two replicas apply every entry and are compared with a reference model. The second is repeatedly
restored from a snapshot.
"""

from typing import Any

import pytest
from hypothesis import settings
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, initialize, invariant, precondition, rule
from msgspec.structs import replace

from broker.core.shard.limits import Limits
from broker.core.shard.machine import ShardMachine
from broker.server.services import MACHINES
from broker.services.queues.machine import QueueMachine
from broker.wire import commands as c
from broker.wire import effects as e
from broker.wire.commands import command_id
from broker.wire.features import Release
from broker.wire.queues import ENDS_TASKS_LOGGED, Reason, Transfer
from broker.wire.queues import MessageState as State
from broker.wire.settings import Overflow, QueueSettings
from tests.broker.services.queues.machines import STARTS
from tests.broker.services.queues.states_model import Consumer, Message, Model
from tests.support.long_variants import long_variant

pytestmark = pytest.mark.slow

SESSIONS = (8, 9)
PUBLISHER = 7
BODY = b"12345678"
SETTINGS = [
    QueueSettings(),
    QueueSettings(ttl_ms=30, dead_exchange="dead", dead_key="k"),
    QueueSettings(length_max=2, delivery_limit=1),
    QueueSettings(
        length_max=3, bytes_max=16, overflow=Overflow.REJECT_PUBLISH_DLX, dead_exchange=""
    ),
    QueueSettings(bytes_max=24, delivery_limit=0, dead_exchange="dead"),
    QueueSettings(single_active=True, priority_max=1, expires_ms=40, delivery_limit=0),
    QueueSettings(length_max=2, overflow=Overflow.REJECT_PUBLISH, ttl_ms=0),
]
QUEUES = range(1, len(SETTINGS) + 1)
queues = st.sampled_from(QUEUES)


def machine() -> ShardMachine:
    made = ShardMachine(MACHINES, shard=1, shards=2, limits=Limits(), place=lambda vhost, name: 1)
    made.features = Release.V0_6
    return made


class StatesAgainstModel(RuleBasedStateMachine):
    @initialize()
    def start(self) -> None:
        self.machines = [machine(), machine()]
        self.model = Model(dict(zip(QUEUES, SETTINGS, strict=True)))
        self.index = self.seq = self.consumer = self.now = self.version = 0
        self.bounds: dict[int, dict[str, int]] = {}
        self.enter()
        for queue, each in self.model.settings.items():
            self.model.touched[queue] = self.now
            assert self.apply(c.QueueCreate(queue, 0, None, each)) == []
            self.enter()

    # --- helpers --------------------------------------------------------------------------

    def enter(self) -> None:
        """Start the next entry in the model, which first processes everything that is due."""
        self.index += 1
        self.model.entry(self.index, self.now)

    def apply(self, command: c.AnyCommand) -> list[e.Effect]:
        effects = self.machines[0].apply(self.index, self.now, [command])
        assert self.machines[1].apply(self.index, self.now, [command]) == effects
        return effects

    def do(self, command: Any, *answer: e.Effect) -> None:
        """Apply `command`, expect `answer`, and check the other effects against the model."""
        effects = self.apply(command)
        for each in answer:
            effects.remove(each)
        self.model.follow(effects)

    def head(self) -> tuple[int, int, int]:
        self.seq += 1
        return PUBLISHER, self.seq, 0

    def draw(self, data: st.DataObject, *states: State) -> Message | None:
        there = [m for m in self.model.messages if m.state in states]
        return data.draw(st.sampled_from(there)) if there else None

    # --- rules ----------------------------------------------------------------------------

    @rule(
        to=st.lists(queues, min_size=1, max_size=2, unique=True),
        priority=st.integers(0, 2),
        ttl=st.sampled_from([None, None, 0, 20, 60]),
        delay=st.sampled_from([None, None, 0, 15, 45]),
        key=st.sampled_from([None, 1, 2]),
        dedup=st.sampled_from([None, None, None, "a", "b"]),
        elsewhere=st.booleans(),
    )
    def publish(
        self,
        to: list[int],
        priority: int,
        ttl: int | None,
        delay: int | None,
        key: int | None,
        dedup: str | None,
        elsewhere: bool,
    ) -> None:
        self.enter()
        model, now = self.model, self.model.now
        options: dict[str, Any] = {"ttl_ms": ttl, "key": key, "dedup_id": dedup}
        options["not_before_ms"] = None if delay is None else now + delay
        options["dedup_ms"] = None if dedup is None else 25
        options = {name: value for name, value in options.items() if value is not None}
        self.seq += 1
        session = -3 if elsewhere else PUBLISHER
        command = c.Enqueue(
            session, self.seq, 0, tuple(to), "", "", priority, options or None, BODY
        )
        id = command_id(self.index, 0)
        if not elsewhere and dedup is not None:
            to = [queue for queue in to if model.seen.get((queue, dedup), 0) <= now]
        full = [] if elsewhere or delay else [queue for queue in to if self.is_full(queue)]
        if full:
            of = model.settings[full[0]]
            if of.overflow == Overflow.REJECT_PUBLISH_DLX and of.dead_exchange is not None:
                model.accepted += 1
                m = Message(id, full[0], min(priority, of.priority_max), len(BODY))
                model.messages.append(m)
                model.die(m, Reason.MAXLEN)
            answer, *rest = self.apply(command)
            refusals = [each for each in (answer, *rest) if isinstance(each, e.Refuse)]
            assert len(refusals) == 1 and refusals[0].code == 506
            model.follow([each for each in (answer, *rest) if each not in refusals])
            return
        for queue in to:
            of = model.settings[queue]
            least = min((x for x in (ttl, of.ttl_ms) if x is not None), default=None)
            m = Message(id, queue, min(priority, of.priority_max), len(BODY), key=key)
            m.expires = None if least is None else now + (delay or 0) + least
            model.accepted += 1
            model.messages.append(m)
            if not elsewhere and dedup is not None:
                model.seen[queue, dedup] = now + 25
            if delay:
                m.state, m.due = State.SCHEDULED, now + delay
            else:
                model.arrive(m)
                model.trim(queue)
        self.do(command, e.Confirm(session, self.seq))

    def is_full(self, queue: int) -> bool:
        of, model = self.model.settings[queue], self.model
        if of.overflow == Overflow.DROP_HEAD or model.room(queue) > 0:
            return False
        ready = model.of(queue, State.READY)
        if of.length_max is not None and len(ready) >= of.length_max:
            return True
        return of.bytes_max is not None and sum(m.size for m in ready) >= of.bytes_max

    @rule(
        session=st.sampled_from(SESSIONS),
        queue=queues,
        window=st.integers(0, 2),
        priority=st.integers(-1, 1),
        works=st.booleans(),
    )
    def subscribe(self, session: int, queue: int, window: int, priority: int, works: bool) -> None:
        self.enter()
        self.consumer += 1
        self.seq += 1
        self.model.consumers[session, self.consumer] = Consumer(queue, window, priority)
        self.model.touch(queue)
        self.model.appoint(queue)
        self.model.deliver(queue)
        arguments = {ENDS_TASKS_LOGGED: True} if works else None
        if works:
            self.model.ends_tasks.add(queue)
        command = c.Subscribe(
            session, self.seq, 0, self.consumer, queue, window, False, priority, arguments
        )
        self.do(command, e.Reply(session, self.seq, (1, queue)))

    @precondition(lambda self: self.model.consumers)
    @rule(data=st.data(), window=st.sampled_from([None, 0, 1, 3]))
    def credit_or_unsubscribe(self, data: st.DataObject, window: int | None) -> None:
        key = data.draw(st.sampled_from(list(self.model.consumers)))
        self.enter()
        self.seq += 1
        queue = self.model.consumers[key].queue
        if window is None:
            del self.model.consumers[key]
            self.model.touch(queue)
            self.model.appoint(queue)
            self.model.deliver(queue)
            command: Any = c.Unsubscribe(key[0], self.seq, 0, key[1])
        else:
            self.model.consumers[key].window = window
            self.model.deliver(queue)
            command = c.Credit(key[0], self.seq, 0, key[1], window)
        self.do(command, e.Confirm(key[0], self.seq))

    @rule(data=st.data(), outcome=st.sampled_from(c.Outcome))
    def settle(self, data: st.DataObject, outcome: c.Outcome) -> None:
        self.enter()
        model = self.model
        out = [m for m in model.messages if m.state is State.CHECKED_OUT]
        if not out:
            return self.do(c.Tick())
        first = data.draw(st.sampled_from(out))
        assert first.holder is not None
        session = first.holder[0]
        mine = [m for m in out if m.queue == first.queue and m.holder and m.holder[0] == session]
        mine = data.draw(st.permutations(mine))[:3]
        self.seq += 1
        command = c.Settle(session, self.seq, 0, first.queue, outcome, tuple(m.id for m in mine))
        for m in mine:
            if outcome in (c.Outcome.ACK, c.Outcome.ENDED):
                if m.undeliverable:
                    model.die(m, Reason.DELIVERY_LIMIT)
                else:
                    model.vanish(m)
            elif outcome in STARTS:
                m.holder = (session, -1 if outcome is c.Outcome.UNMARK else -2)
            elif outcome is c.Outcome.DROP and not m.revoked:
                model.die(m, Reason.REJECTED)
            else:
                model.come_back(m, released=outcome is c.Outcome.RELEASE)
        model.deliver(first.queue)
        model.trim(first.queue)
        return self.do(command, e.Confirm(session, self.seq))

    @rule(session=st.sampled_from(SESSIONS), queue=queues)
    def fetch(self, session: int, queue: int) -> None:
        self.enter()
        model = self.model
        self.seq += 1
        model.touch(queue)
        ready = [m for m in model.of(queue, State.READY) if m not in model.deliveries]
        answer: e.Effect = e.Reply(session, self.seq, None)
        if ready:
            m = ready[0]
            m.count += 1
            m.state, m.holder, m.since = State.CHECKED_OUT, (session, -1), self.index
            answer = e.MessageFetched(
                session, self.seq, queue, m.id, m.count, len(ready) - 1, self.index
            )
        self.do(c.Fetch(session, self.seq, 0, queue), answer)

    @rule(session=st.sampled_from(SESSIONS))
    def session_down(self, session: int) -> None:
        self.enter()
        model = self.model
        for key in [key for key in model.consumers if key[0] == session]:
            queue = model.consumers.pop(key).queue
            model.touch(queue)
        for queue in QUEUES:
            model.appoint(queue)
        mine = [m for m in model.messages if m.holder is not None and m.holder[0] == session]
        # Follow the state machine's order of holders, which affects only transfer numbers.
        numbers = self.machines[0][QueueMachine].view.in_flight_messages(session)
        order = {(q, id): (consumer, id) for q, consumer, id in numbers}
        held = dict.fromkeys((q, consumer) for q, consumer, _ in numbers)
        rank = {holder: at for at, holder in enumerate(held)}
        for m in sorted(mine, key=lambda m: (rank[m.queue, order[m.queue, m.id][0]], m.id)):
            model.come_back(m, released=False, begun=m.holder == (session, -2))
        for queue in QUEUES:
            model.deliver(queue)
        for queue in dict.fromkeys(queue for queue, _ in held):
            model.trim(queue)
        self.do(c.SessionDown(session))

    @rule(queue=queues)
    def purge(self, queue: int) -> None:
        self.enter()
        model = self.model
        there = [
            m
            for m in model.of(queue, State.READY) + model.of(queue, State.SCHEDULED)
            if m not in model.deliveries
        ]
        for m in there:
            model.vanish(m)
        head = self.head()
        self.do(c.Purge(*head, queue), e.Reply(*head[:2], len(there)))

    @rule(data=st.data(), what=st.sampled_from(["remove", "wake", "move", "move"]))
    def decide(self, data: st.DataObject, what: str) -> None:
        """Pass IDs in any state plus an unknown ID; only waiting messages may be affected."""
        self.enter()
        model = self.model
        known = list(model.messages)
        if not known:
            return self.do(c.Tick())
        queue = data.draw(st.sampled_from(known)).queue
        ids = data.draw(
            st.lists(st.sampled_from([m.id for m in known if m.queue == queue]), max_size=4)
        )
        waiting = [State.SCHEDULED, State.PARKED] + ([State.READY] if what != "wake" else [])
        picked = [
            next(m for m in known if m.queue == queue and m.id == id) for id in dict.fromkeys(ids)
        ]
        picked = [m for m in picked if m.state in waiting and m not in model.deliveries]
        if what == "move":
            picked = [m for m in picked if not (m.lost or m.undeliverable)]
        head = self.head()
        answer = e.Reply(*head[:2], len(picked))
        if what == "remove":
            for m in picked:
                model.vanish(m)
            return self.do(c.Remove(*head, queue, (*ids, 1)), answer)
        if what == "move":
            for m in picked:
                model.transfer(m, Reason.MOVED)
            return self.do(c.Move(*head, queue, (*ids, 1), "x", None), answer)
        for m in sorted(picked, key=lambda m: (-m.priority, m.id)):
            if m.state is State.PARKED:
                m.count, m.reason = min(m.count, 1), None
            elif m.expires is not None and m.due is not None:
                m.expires = model.now + m.expires - m.due
            model.arrive(m)
        model.trim(queue)
        return self.do(c.Wake(*head, queue, (*ids, 1)), answer)

    @rule(keys=st.sampled_from([(1,), (1, 2), (3,)]))
    def revoke(self, keys: tuple[int, ...]) -> None:
        self.enter()
        model, removed, marked = self.model, 0, 0
        for m in [m for m in model.messages if m.key in keys]:
            if m.state is State.CHECKED_OUT or m in model.deliveries:
                m.revoked = True
                marked += 1
            elif m.state is not State.DEPARTING and not (m.lost or m.undeliverable):
                model.vanish(m)
                removed += 1
        head = self.head()
        self.do(c.Revoke(*head, keys), e.Reply(*head[:2], (removed, marked)))

    @rule(data=st.data(), arrived=st.booleans())
    def transferred(self, data: st.DataObject, arrived: bool) -> None:
        self.enter()
        model = self.model
        m = self.draw(data, State.DEPARTING)
        if m is None:
            return self.do(c.Tick())
        if arrived:
            number = m.number
            model.vanish(m)
            return self.do(c.Transferred((number,), (number,)))
        number, m.number = m.number, 0
        if m.reason is not Reason.MOVED:
            m.state = State.PARKED
        elif m.parked is not None:
            m.state, m.reason = State.PARKED, m.parked
        elif m.due is not None and m.due > model.now:
            m.state, m.reason = State.SCHEDULED, None
            m.size = 0
        elif m.expires is not None and m.expires <= model.now:
            m.due = None  # It expired during the transfer, so no consumer receives it.
            model.die(m, Reason.EXPIRED)
        else:
            m.reason, m.size = None, 0
            model.arrive(m)
            model.trim(m.queue)
        return self.do(c.Transferred((), (number, 10_000)))

    @rule(queue=queues, to=st.sampled_from(SETTINGS))
    def configure(self, queue: int, to: QueueSettings) -> None:
        self.enter()
        model = self.model
        self.version += 1
        if to.bytes_max is None or model.settings[queue].bytes_max is None:
            for m in model.messages:
                if m.queue == queue:
                    m.size = 0  # messages published without a byte limit are not counted
        model.settings[queue] = to
        model.told.discard(queue)
        if not to.single_active:
            model.active.pop(queue, None)
        model.appoint(queue)
        model.deliver(queue)
        self.do(c.Configure(queue, to, self.version))
        assert self.apply_void(queue)

    @rule(queue=queues, length=st.sampled_from([None, 0, 1, 2, 5]), is_outdated=st.booleans())
    def change_length_argument(self, queue: int, length: int | None, is_outdated: bool) -> None:
        """Unlike a policy, an argument lowers the limit only if all messages fit."""
        self.enter()
        model, old = self.model, self.model.settings[queue]
        self.version += 1
        before = self.bounds.get(queue, {})
        after = {} if length is None else {"x-max-length": length}
        if after == before:
            return self.do(c.Tick())
        to = replace(old, length_max=length)
        states = (State.READY, State.SCHEDULED, State.CHECKED_OUT)
        count = sum(len(model.of(queue, state)) for state in states)
        is_lower = length is not None and (old.length_max is None or length < old.length_max)
        if is_outdated:
            before = {"x-max-length": 99}
        elif not (is_lower and count > length):
            model.settings[queue], self.bounds[queue] = to, after
            model.told.discard(queue)
            model.deliver(queue)
        self.do(c.Configure(queue, to, self.version, c.BoundsChange(before, after)))
        assert self.machines[0][QueueMachine].view.settings(queue)[0] == model.settings[queue]
        return None

    def apply_void(self, queue: int) -> bool:
        """Check that settings with a stale version are ignored."""
        self.enter()
        self.do(c.Configure(queue, QueueSettings(length_max=0), self.version))
        return True

    @rule(ms=st.sampled_from([1, 10, 50]))
    def time_passes(self, ms: int) -> None:
        self.now += ms
        self.enter()
        self.do(c.Tick())

    @rule()
    def tick_when_due(self) -> None:
        """Check that a `Tick` at the reported due time has an effect."""
        due = self.machines[0].due_ms()
        assert due == self.machines[1].due_ms()
        if due is None:
            return
        self.now = max(self.now, due)
        before = self.view()
        told = len(self.model.told)
        self.enter()
        self.do(c.Tick())
        assert self.view() != before or len(self.model.told) != told

    @rule()
    def restart(self) -> None:
        snapshot = self.machines[0].snapshot()
        self.machines[1] = machine()
        self.machines[1].restore(snapshot)

    @rule(low=st.integers(0, 40), length=st.integers(0, 40))
    def look_for_the_living(self, low: int, length: int) -> None:
        first, last = command_id(low, 0), command_id(low + length, 0)
        inside = [m.id for m in self.model.messages if first <= m.id <= last]
        for this in self.machines:
            assert list(this.ids_between(first, last)) == sorted(set(inside))
            assert this.count_between(first, last) == len(inside)

    # --- invariants -----------------------------------------------------------------------

    def view(self) -> list[Any]:
        return [
            self.machines[0][QueueMachine].view.browse(queue, state, None, 1000)[0]
            for queue in QUEUES
            for state in State
        ]

    @invariant()
    def agrees_with_model(self) -> None:
        if not hasattr(self, "model"):
            return
        this, model = self.machines[0], self.model
        this.check()
        for queue in QUEUES:
            for state in State:
                wanted = model.of(queue, state)
                seen, after = this[QueueMachine].view.browse(queue, state, None, 2)
                while after is not None:
                    more, after = this[QueueMachine].view.browse(queue, state, after, 2)
                    seen += more
                assert [
                    (s.id, s.priority, s.count, s.reason, s.expires_ms, s.since) for s in seen
                ] == [
                    (
                        m.id,
                        m.priority,
                        m.count,
                        m.reason,
                        None if state is State.DEPARTING else m.expires,
                        m.since if state is State.CHECKED_OUT else 0,
                    )
                    for m in wanted
                ], (queue, state)
            tally, messages = (
                this[QueueMachine].view.tally(queue),
                [m for m in model.messages if m.queue == queue],
            )
            counts = (
                tally.ready + tally.scheduled + tally.checked_out + tally.parked + tally.departing
            )
            assert counts == len(messages)
            ready = model.of(queue, State.READY)
            assert tally.oldest_id == min((m.id for m in ready), default=0)
            if tally.ready_bytes is not None:
                assert tally.ready_bytes == sum(m.size for m in ready)
            assert sorted(this[QueueMachine].view.messages(queue)) == sorted(m.id for m in messages)
            assert all(this[QueueMachine].view.holds(queue, m.id) for m in messages)
            assert this[QueueMachine].view.is_unused(queue) == (
                queue in this[QueueMachine].view.unused_queues()
            )
        for key in (1, 2):
            found = [(q, id, state) for q, id, state in this[QueueMachine].view.find(key)]
            assert sorted(found) == sorted(
                (m.queue, m.id, m.state) for m in model.messages if m.key == key
            )
        # No message is lost: each accepted message is in one state or was removed by a rule.
        assert model.accepted == model.gone + len(model.messages)

    @invariant()
    def transfers_are_in_order(self) -> None:
        if not hasattr(self, "model"):
            return
        this = self.machines[0]
        gone = {m.number: m for m in self.model.messages if m.state is State.DEPARTING}
        out: list[Transfer] = this[QueueMachine].view.pending_transfers(0, 1000)
        assert [each.number for each in out] == sorted(gone)
        for each in out:
            m = gone[each.number]
            assert (each.queue, each.id, each.reason) == (m.queue, m.id, m.reason)
        assert this[QueueMachine].view.transfer_floor == min(gone, default=self.model.next)
        assert (
            this[QueueMachine].view.pending_transfers(this[QueueMachine].view.transfer_floor, 1)
            == out[1:2]
        )

    @invariant()
    def replicas_agree(self) -> None:
        if hasattr(self, "machines"):
            assert self.machines[0].snapshot() == self.machines[1].snapshot()
            assert self.machines[0].due_ms() == self.machines[1].due_ms()


TestStatesAgainstModel = StatesAgainstModel.TestCase
TestStatesAgainstModel.settings = settings(max_examples=50, stateful_step_count=40, deadline=None)
TestStatesAgainstModelAtLength = long_variant(TestStatesAgainstModel)
