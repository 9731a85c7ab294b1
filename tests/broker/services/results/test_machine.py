"""Property tests that compare the result store with a model made of plain dicts.

The model keeps whole values, expires them with a full scan, and stores chords as lists of parts. A
second replica is repeatedly restored from snapshots.
"""

from dataclasses import dataclass, field

import pytest
from hypothesis import settings
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, initialize, invariant, rule

from broker.core.shard.limits import Limits
from broker.core.shard.machine import ShardMachine
from broker.server.services import MACHINES
from broker.services.results import machine as results
from broker.services.results.machine import ENDED_MS, EXPIRED_MAX, WIDTH_MAX, ResultMachine
from broker.services.results.routes import group_digest, key_digest, part_digest
from broker.wire import commands as c
from broker.wire import effects as e
from broker.wire.commands import command_id
from tests.support.long_variants import long_variant
from tests.support.traced import events_of

LIMITS = Limits(results_per_shard_max=12, parts_per_chord_max=3)
NAMES = st.sampled_from("abc")
SESSIONS = st.sampled_from([8, 9, 10])
TTLS = st.sampled_from([0, 1, 50, 1000, 70_000, 10_000_000])
FAR = (1 << 64) - 1


def machine() -> ShardMachine:
    return ShardMachine(MACHINES, shard=1, shards=2, limits=LIMITS, place=lambda vhost, name: 1)


@dataclass
class Value:
    id: int
    number: int | None
    final: bool
    expires_ms: int


@dataclass
class Chord:
    size: int = 0
    holder: tuple[int, str] | None = None  #: (session, part)
    grown: set[str] = field(default_factory=set)
    expires_ms: int = 0
    ended: bool = False
    parts: dict[str, tuple[int, int]] = field(default_factory=dict)  #: (index, id)


class ResultsAgainstModel(RuleBasedStateMachine):
    @initialize()
    def start(self) -> None:
        self.machines = [machine(), machine()]
        self.values: dict[str, Value] = {}
        self.chords: dict[str, Chord] = {}
        self.index = 0
        self.seq = 0
        self.now_ms = 1_000_000
        self.past: list[tuple[c.AnyCommand, e.Effect]] = []

    # --- helpers --------------------------------------------------------------------------

    def apply(self, *commands: c.AnyCommand) -> list[e.Effect]:
        self.index += 1
        effects = self.machines[0].apply(self.index, self.now_ms, list(commands))
        assert self.machines[1].apply(self.index, self.now_ms, list(commands)) == effects
        return effects

    def do(self, command: c.AnyCommand) -> list[e.Effect]:
        first, *rest = effects = self.apply(command)
        assert isinstance(first, e.Reply | e.Refuse)
        self.past.append((command, first))
        assert rest == [each for each in effects if isinstance(each, e.ValueStored)]
        return effects

    def head(self, session: int) -> tuple[int, int, int]:
        self.seq += 1
        return session, self.seq, 0

    def expiry(self, ttl_ms: int) -> int:
        """Return the expiry time, rounded up as the state machine does; `agree` compares them."""
        if not ttl_ms:
            return 0
        width = 1
        while width * 128 <= ttl_ms and width < WIDTH_MAX:
            width *= 2
        at = self.now_ms + ttl_ms
        rounded = at + -at % width
        assert rounded - at <= min(ttl_ms / 64, WIDTH_MAX)
        return rounded

    @property
    def stored(self) -> int:
        parts = sum(len(chord.parts) + len(chord.grown) for chord in self.chords.values())
        return len(self.values) + len(self.chords) + parts

    @property
    def room(self) -> bool:
        return self.stored < LIMITS.results_per_shard_max

    # --- rules ----------------------------------------------------------------------------

    @rule(session=SESSIONS, key=NAMES, ttl=TTLS, final=st.booleans(), unless=st.booleans())
    def put(self, session: int, key: str, ttl: int, final: bool, unless: bool) -> None:
        head, digest = self.head(session), key_digest("/", key)
        answer, *stored = self.do(c.ResultPut(*head, digest, ttl, final, unless, b"x"))
        there = self.values.get(key)
        if there is not None and there.final and unless:
            assert answer == e.Reply(*head[:2], False) and not stored
        elif there is None and not self.room:
            assert isinstance(answer, e.Refuse) and not stored
        else:
            id = command_id(self.index, 0)
            self.values[key] = Value(id, None, final, self.expiry(ttl))
            assert answer == e.Reply(*head[:2], True)
            assert stored == [e.ValueStored(digest, id, None)]

    @rule(session=SESSIONS, key=NAMES)
    def delete(self, session: int, key: str) -> None:
        head = self.head(session)
        answers = self.do(c.ResultDelete(*head, key_digest("/", key)))
        assert answers == [e.Reply(*head[:2], self.values.pop(key, None) is not None)]

    @rule(session=SESSIONS, key=NAMES, ttl=TTLS)
    def expire(self, session: int, key: str, ttl: int) -> None:
        head = self.head(session)
        answers = self.do(c.ResultExpire(*head, key_digest("/", key), ttl))
        there = self.values.get(key)
        if there is not None:
            there.expires_ms = self.expiry(ttl)
        assert answers == [e.Reply(*head[:2], there is not None)]

    @rule(session=SESSIONS, key=NAMES, ttl=TTLS, by=st.integers(-3, 3))
    def increment(self, session: int, key: str, ttl: int, by: int) -> None:
        head, digest = self.head(session), key_digest("/", key)
        answer, *stored = self.do(c.ResultIncrement(*head, digest, by, ttl))
        there = self.values.get(key)
        if (there is None and not self.room) or (there is not None and there.number is None):
            assert isinstance(answer, e.Refuse) and not stored
            return
        before = there.expires_ms if there is not None else 0
        number = by + (there.number or 0 if there is not None else 0)
        self.values[key] = Value(0, number, False, self.expiry(ttl) or before)
        assert answer == e.Reply(*head[:2], number)
        assert stored == [e.ValueStored(digest, command_id(self.index, 0), number)]

    @rule(
        session=SESSIONS,
        group=NAMES,
        part=st.sampled_from(["", "x", "y", "z", "w"]),
        index=st.sampled_from([-1, 0, 1, 7]),
        size=st.sampled_from([0, 1, 2, 3]),
        ttl=TTLS,
    )
    def chord(self, session: int, group: str, part: str, index: int, size: int, ttl: int) -> None:
        """Add a part to a chord, or start the chord if `part` is empty."""
        head, digest = self.head(session), group_digest("/", group)
        command: c.AnyCommand = c.ChordStart(*head, digest, size, ttl)
        if part:
            command = c.ChordPart(*head, digest, part_digest(part), index, size, ttl, b"x")
        (answer,) = self.do(command)
        chord = self.chords.get(group)
        if chord is not None and chord.ended and not part:
            del self.chords[group]
            chord = None
        new_part = bool(part) and (chord is None or part not in chord.parts)
        if (chord is None or new_part) and not self.room:
            assert isinstance(answer, e.Refuse)
            return
        if chord is not None and chord.ended:
            assert answer == e.Reply(*head[:2], (chord.size, chord.size, False, True))
            return
        if chord is not None and (
            (new_part and len(chord.parts) + len(chord.grown) >= LIMITS.parts_per_chord_max)
            or (size and chord.size and size != chord.size)
        ):
            assert isinstance(answer, e.Refuse)
            return
        chord = self.chords.setdefault(group, Chord())
        chord.size = chord.size or size
        chord.expires_ms = self.expiry(ttl) or chord.expires_ms
        if new_part:
            chord.parts[part] = (index if index >= 0 else 99, command_id(self.index, 0))
        total = chord.size + len(chord.grown) if chord.size else None
        if total and len(chord.parts) >= total and not chord.holder:
            chord.holder = (session, part)
        claimed = chord.holder == (session, part)
        assert answer == e.Reply(*head[:2], (len(chord.parts), total, claimed, False))

    @rule(session=SESSIONS, group=NAMES, part=st.sampled_from("xyzw"), ttl=TTLS)
    def grow(self, session: int, group: str, part: str, ttl: int) -> None:
        head, digest = self.head(session), group_digest("/", group)
        (answer,) = self.do(c.ChordGrow(*head, digest, part_digest(part), ttl))
        chord = self.chords.get(group)
        new_part = chord is None or part not in chord.grown
        if new_part and not self.room:
            assert isinstance(answer, e.Refuse)
            return
        if chord is not None and chord.ended:
            assert answer == e.Reply(*head[:2], (chord.size, chord.size, False, True))
            return
        if chord is not None and (
            new_part and len(chord.parts) + len(chord.grown) >= LIMITS.parts_per_chord_max
        ):
            assert isinstance(answer, e.Refuse)
            return
        chord = self.chords.setdefault(group, Chord())
        chord.grown.add(part)
        chord.expires_ms = self.expiry(ttl) or chord.expires_ms
        total = chord.size + len(chord.grown) if chord.size else None
        assert answer == e.Reply(*head[:2], (len(chord.parts), total, False, False))

    @rule(session=SESSIONS, group=NAMES)
    def end(self, session: int, group: str) -> None:
        head = self.head(session)
        (answer,) = self.do(c.ChordEnd(*head, group_digest("/", group)))
        chord = self.chords.get(group)
        if chord is not None and not chord.ended:
            if chord.holder is not None and chord.holder[0] != session:
                assert isinstance(answer, e.Refuse)
                return
            size = chord.size + len(chord.grown) if chord.size else len(chord.parts)
            expires_ms = chord.expires_ms or self.expiry(ENDED_MS)
            self.chords[group] = Chord(size, expires_ms=expires_ms, ended=True)
        assert answer == e.Reply(*head[:2], None)

    @rule(session=SESSIONS)
    def session_ends(self, session: int) -> None:
        assert self.apply(c.SessionDown(session)) == []
        self.past = [(command, first) for command, first in self.past if command.session != session]  # type: ignore[union-attr]
        for chord in self.chords.values():
            if chord.holder is not None and chord.holder[0] == session:
                chord.holder = None

    @rule(ms=st.sampled_from([1, 49, 1000, 70_000, 20_000_000]))
    def time_passes(self, ms: int) -> None:
        self.now_ms += ms
        due = self.machines[0].due_ms()
        self.apply(c.Tick())
        for table in (self.values, self.chords):
            for name, each in list(table.items()):
                if 0 < each.expires_ms <= self.now_ms:
                    del table[name]  # type: ignore[attr-defined]
                    assert due is not None and due <= each.expires_ms

    @rule(data=st.data())
    def repeat(self, data: st.DataObject) -> None:
        """Repeat an earlier command, which must get the same response and change nothing."""
        if self.past:
            command, first = data.draw(st.sampled_from(self.past))
            assert self.apply(command) == [first]

    @rule()
    def restart(self) -> None:
        snapshot = self.machines[0].snapshot()
        self.machines[1] = machine()
        self.machines[1].restore(snapshot)
        assert self.machines[1].snapshot() == snapshot

    # --- invariants -----------------------------------------------------------------------

    @invariant()
    def agree(self) -> None:
        if not hasattr(self, "machines"):
            return
        assert self.machines[0].snapshot() == self.machines[1].snapshot()
        alive: set[int] = set()
        for name in "abc":
            value, chord = self.values.get(name), self.chords.get(name)
            parts = sorted(chord.parts.values()) if chord is not None else []
            if value is not None and value.number is None:
                alive.add(value.id)
            alive.update(id for _, id in parts)
            for each in self.machines:
                found = each[ResultMachine].find(key_digest("/", name))
                stands = None if value is None else (value.id, value.number)
                assert (None if found is None else tuple(found)) == stands
                assert each[ResultMachine].part_ids(group_digest("/", name)) == [
                    id for _, id in parts
                ]
        for each in self.machines:
            each.check()
            assert len(each[ResultMachine]) == self.stored
            assert list(each.ids_between(0, FAR)) == sorted(alive)
            assert each.count_between(0, FAR) == len(alive)
            times = [each.expires_ms for each in (*self.values.values(), *self.chords.values())]
            assert each.due_ms() == min(filter(None, times), default=None)


TestResultsAgainstModel = pytest.mark.slow(ResultsAgainstModel.TestCase)
TestResultsAgainstModel.settings = settings(max_examples=25, stateful_step_count=60, deadline=None)
TestResultsAgainstModelAtLength = long_variant(TestResultsAgainstModel)


def full_machine(count: int, ttl_ms: int) -> ShardMachine:
    limits = Limits(results_per_shard_max=count)
    made = ShardMachine(MACHINES, shard=1, shards=2, limits=limits, place=lambda vhost, name: 1)
    digests = [key_digest("/", f"celery-task-meta-{n}") for n in range(count)]
    for start in range(0, count, 1000):
        puts = [
            c.ResultPut(9, start + n + 1, start + 1, digest, ttl_ms, True, True, b"")
            for n, digest in enumerate(digests[start : start + 1000])
        ]
        made.apply(start // 1000 + 1, 1000 + start // 1000, list(puts))
    return made


@pytest.mark.slow
def test_results_expiring_together_are_removed_in_bounded_batches() -> None:
    many = full_machine(2 * EXPIRED_MAX + 5, 86_400_000)
    lost, now_ms = [], many.now_ms + 100_000_000
    twin = ShardMachine(
        MACHINES, shard=1, shards=2, limits=many.limits, place=lambda vhost, name: 1
    )
    while many.due_ms() is not None:
        before = len(many[ResultMachine])
        many.apply(many.applied + 1, now_ms, [])
        lost.append(before - len(many[ResultMachine]))
        if len(lost) == 1:
            twin.restore(many.snapshot())  # partway through the expiry
        else:
            twin.apply(many.applied, now_ms, [])
        assert twin.snapshot() == many.snapshot()
    assert lost == [EXPIRED_MAX, EXPIRED_MAX, 5]
    assert many.count_between(0, FAR) == 0


def machine_with_chord(size: int) -> ShardMachine:
    """Return a machine with the complete chord "g", whose parts arrived in reverse order."""
    made = ShardMachine(MACHINES, shard=1, shards=2, limits=Limits(), place=lambda vhost, name: 1)
    group = group_digest("/", "g")
    for start in range(0, size, 1000):
        parts = [
            c.ChordPart(9, n + 1, start + 1, group, part_digest(str(n)), size - n, size, 0, b"")
            for n in range(start, start + 1000)
        ]
        made.apply(made.applied + 1, 1000, list(parts))
    return made


def test_ending_chord_makes_no_calls_per_part() -> None:
    made = machine_with_chord(3000)
    end = c.ChordEnd(9, 3001, 3001, group_digest("/", "g"))
    assert events_of(lambda: made.apply(made.applied + 1, 1000, [end]))["call"] < 300
    assert made.count_between(0, FAR) == 0
    made[ResultMachine].check()


def test_page_of_chord_costs_the_same_at_any_size_and_after_restore() -> None:
    def lines_of_page(size: int) -> int:
        restored, page = machine_with_chord(0), []
        restored.restore(machine_with_chord(size).snapshot())
        store, group = restored[ResultMachine], group_digest("/", "g")
        events = events_of(lambda: page.extend(store.part_ids(group, size - 20, size - 10)))
        assert page == [command_id(1, n) for n in range(19, 9, -1)]
        return events["line"]

    assert lines_of_page(1000) == lines_of_page(3000)


def test_expired_result_is_unreadable_before_it_is_removed() -> None:
    many = full_machine(EXPIRED_MAX + 5, 1000)
    many.apply(many.applied + 1, 10_000_000, [])
    assert len(many[ResultMachine]) == 5
    names = [f"celery-task-meta-{n}" for n in range(EXPIRED_MAX + 5)]
    assert not any(many[ResultMachine].find(key_digest("/", name)) for name in names)
    head = (9, 10**9, 10**9)
    again = key_digest("/", names[0])
    many.apply(many.applied + 1, 10_000_001, [c.ResultPut(*head, again, 0, False, True, b"")])
    assert many[ResultMachine].find(again) is not None
    many.check()


def test_digests_have_expected_size_and_differ_by_kind_and_vhost() -> None:
    assert len(key_digest("/", "a")) == results.KEY_BYTES == len(group_digest("/", "a"))
    assert key_digest("/", "a") != group_digest("/", "a") != key_digest("v", "a")
