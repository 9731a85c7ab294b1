"""Exhaustive checks of small cache coherence scenarios, and that each protocol rule is needed."""

from collections.abc import Mapping
from functools import cache
from typing import Any, NamedTuple

import pytest

from broker.wire.cache import (
    KEY_STEPS,
    STEPS,
    Copy,
    CopyAction,
    CopyEvent,
    CopyTransition,
    KeyAction,
    KeyEvent,
    KeyState,
    KeyStep,
)
from tests.broker.services.cache.coherence import directory, session
from tests.broker.services.cache.coherence.plan import Plan, Rule, parse_operations
from tests.broker.services.cache.coherence.walk import SearchResult, replay, walk


class Walk(NamedTuple):
    """A scenario and its expected number of states."""

    states: int
    plan: Plan


UNMET = [
    ("WRITING", "FENCED"),  # needs a writer of another key, a scenario in FAR
    ("CLEARING", "WRITE_SHARED"),  # copies being invalidated are no longer tracked
]
WALKS = {
    "a reader, who may time out, and a writer": Walk(
        681, Plan(parse_operations("0 read, 1 write"), lapsing=(0,))
    ),
    "a reader, a writer, and a failover": Walk(
        4410, Plan(parse_operations("0 read, 1 write"), terms=2)
    ),
    "two readers and a writer": Walk(1028, Plan(parse_operations("0 read, 1 read, 2 write"))),
    "two writers, one also reads": Walk(1525, Plan(parse_operations("0 read, 0 write, 1 write"))),
    "two batched writers, one also reads": Walk(
        2713, Plan(parse_operations("0 read, 0 write, 1 write"), batching=True)
    ),
    "two reading threads and an eviction": Walk(
        573, Plan(parse_operations("0 read, 0 evict, 0 read, 1 write"), echoes=True)
    ),
    "a thread is interrupted": Walk(
        1650, Plan(parse_operations("0 read, 0 hit, 1 write"), lapsing=(0,), early=True)
    ),
    "an owner, who may time out": Walk(
        1615, Plan(parse_operations("0 claim, 0 change, 1 read"), lapsing=(0,))
    ),
    "two owners": Walk(
        3241, Plan(parse_operations("0 claim, 0 change, 1 claim, 1 change"), lapsing=(0,))
    ),
    "an owner who returns and reclaims a key": Walk(
        42, Plan(parse_operations("0 claim, 0 change, 0 evict, 0 claim"))
    ),
    "an owner who writes back": Walk(
        919, Plan(parse_operations("0 claim, 0 change, 0 save, 1 read"))
    ),
    "an owner of one key, and a reader of another": Walk(
        7069, Plan(parse_operations("0 claim, 0 read b, 1 read"), lapsing=(0,))
    ),
    "a reader who becomes an owner": Walk(1296, Plan(parse_operations("0 read, 0 claim, 1 read"))),
    "an owner who writes": Walk(3134, Plan(parse_operations("0 claim, 0 write, 1 read"))),
    "many threads of an owner": Walk(
        916, Plan(parse_operations("0 claim, 0 change, 0 change, 0 read, 0 write, 0 evict"))
    ),
    "an owner, and a failover": Walk(
        140, Plan(parse_operations("0 claim, 0 change, 0 evict"), terms=2)
    ),
    "an owner who has changed a key, and a flush": Walk(
        272, Plan(parse_operations("0 claim, 0 change, 1 flush"))
    ),
    "an owner, a reader, and a flush": Walk(
        4802, Plan(parse_operations("0 claim, 1 flush, 1 read"))
    ),
}
FAR = {
    "a reader, a writer, and both may time out": Walk(
        4032, Plan(parse_operations("0 read, 1 write"), lapsing=(0, 1))
    ),
    "three batched writers": Walk(
        3257, Plan(parse_operations("0 write, 1 write, 2 write"), batching=True)
    ),
    "an owner who returns and reclaims a key, and a reader": Walk(
        8776, Plan(parse_operations("0 claim, 0 evict, 0 claim, 1 read"))
    ),
    "a reader who becomes an owner, and a writer": Walk(
        5666, Plan(parse_operations("0 read, 0 claim, 1 write"))
    ),
    "more threads of an owner": Walk(
        5122,
        Plan(parse_operations("0 claim, 0 change, 0 change, 0 read, 0 write, 0 write, 0 evict")),
    ),
    "an owner, and a flush": Walk(
        8585, Plan(parse_operations("0 claim, 0 change, 1 flush, 1 read"))
    ),
    "an owner of one key, and a writer of another": Walk(
        16488, Plan(parse_operations("0 claim, 0 write b, 1 read"), lapsing=(0,))
    ),
    "two keys": Walk(7516, Plan(parse_operations("0 read, 0 read b, 1 write, 1 write b"))),
    "a reader and two writers": Walk(
        50267, Plan(parse_operations("0 read, 1 read, 1 write, 2 write"))
    ),
    "two writers, one also reads and may time out": Walk(
        35317, Plan(parse_operations("0 read, 0 write, 1 write"), lapsing=(0,))
    ),
    "two writers, and a failover": Walk(
        121472, Plan(parse_operations("0 read, 0 write, 1 write"), terms=2)
    ),
    "three batched writers, and one may time out": Walk(
        24977, Plan(parse_operations("0 write, 1 write, 2 write"), batching=True, lapsing=(0,))
    ),
    "three batched writers, and a failover": Walk(
        484098, Plan(parse_operations("0 write, 1 write, 2 write"), batching=True, terms=2)
    ),
    "late renewals, of two leaders": Walk(
        60084, Plan(parse_operations("0 read, 1 write"), lapsing=(0,), terms=2, renewals=2)
    ),
    "an owner, a reader, and a failover": Walk(
        31459, Plan(parse_operations("0 claim, 0 change, 1 read"), terms=2)
    ),
    "an owner who claims again, and writes": Walk(
        125923, Plan(parse_operations("0 claim, 0 evict, 0 claim, 0 write, 1 read"))
    ),
    "an owner who claims again, and two writers": Walk(
        344703, Plan(parse_operations("0 claim, 0 evict, 0 claim, 0 write, 1 write"))
    ),
    "a flush and a write": Walk(6135, Plan(parse_operations("0 claim, 1 flush, 1 write"))),
    "an owner who writes back, and a failover": Walk(
        107447, Plan(parse_operations("0 claim, 0 change, 0 save, 1 read"), terms=2)
    ),
    "an owner who may time out, and a flush": Walk(
        55363, Plan(parse_operations("0 claim, 0 change, 1 flush, 1 read"), lapsing=(0,))
    ),
    "an owner, and a flush that may be lost": Walk(
        573275, Plan(parse_operations("0 claim, 0 change, 1 flush, 1 read"), terms=2)
    ),
}
NEEDED = {
    Rule.DROPPED_COPIES_SAY_SO: Plan(parse_operations("0 read, 0 hit, 1 write"), lapsing=(0,)),
    Rule.VOID_WHAT_IS_OLDER: Plan(parse_operations("0 read, 1 write")),
    Rule.READS_ARE_NOT_OLDER_THAN_WRITES: Plan(
        parse_operations("0 read, 0 write, 0 evict, 0 read")
    ),
    Rule.WRITES_OF_THE_TERM: Plan(parse_operations("0 write, 1 write"), terms=2),
    Rule.WRITES_STAY_UNDER_WAY: Plan(parse_operations("0 read, 0 write")),
    Rule.WHO_COMES_LATE_GETS_COPIES: Plan(parse_operations("0 read, 0 read, 1 write")),
    Rule.TERMS_ONLY_GROW: Plan(
        parse_operations("0 read, 1 write"), lapsing=(0,), terms=2, renewals=2
    ),
    Rule.READS_OF_THE_TERM: Plan(parse_operations("0 read, 1 write"), terms=2),
    Rule.CLAIMS_WAIT_FOR_RETURNS: Plan(
        parse_operations("0 claim, 0 evict, 0 claim, 0 change, 1 read")
    ),
    Rule.REPEATS_ARE_REMEMBERED: Plan(parse_operations("0 write, 1 write")),
    Rule.NEW_LEADERS_WAIT: Plan(parse_operations("0 read, 1 write"), terms=2),
    Rule.NEW_LEADERS_WAIT_FOR_WRITERS: Plan(parse_operations("0 read, 0 write"), terms=2),
    Rule.FENCES_HOLD: Plan(parse_operations("0 claim, 0 claim b, 1 read"), lapsing=(0,)),
    Rule.ENDED_RIGHTS_ARE_IN_THE_LOG: Plan(
        parse_operations("0 claim, 1 flush"), lapsing=(0,), terms=2
    ),
    Rule.CROWDS_KEEP_NOTHING: Plan(parse_operations("0 write, 1 write, 2 write"), batching=True),
    Rule.CROWDS_FIND_NOTHING: Plan(
        parse_operations("0 write, 1 read, 1 write"), batching=True, repeats=True
    ),
    Rule.RENEWALS_TELL: Plan(parse_operations("0 read, 1 write"), lapsing=(0,)),
}
NEEDED_FAR = {
    Rule.WRITERS_STAY_NOTED: (
        Plan(parse_operations("0 claim, 0 evict, 0 read, 1 write"), repeats=True),
        (
            "begin 0, serve 0, begin 3, apply, hear 0, begin 1, take_back 0, apply, "
            "hear_returned 0, begin 2, serve 2, serve 0, hear 2, apply, serve 3"
        ),
    ),
    Rule.OWNERS_STAY_NOTED: (
        FAR["an owner who claims again, and two writers"].plan,
        (
            "begin 0, serve 0, begin 4, apply, hear 0, begin 1, serve 4, take_back 0, renew 0, "
            "apply, hear_returned 0, begin 2, hear_told 0, take_back 0, hear_returned 0, begin 3, "
            "serve 3, hear_renewed 0, apply, serve 2, hear 3, take_back 0, apply, apply, serve 4"
        ),
    ),
}
"""Rules whose counterexamples are slow to find, each with a recorded trace."""


class Recorder(dict[Any, Any]):
    """A transition table that records its lookups."""

    def __init__(self, table: Mapping[Any, Any]) -> None:
        super().__init__(table)
        self.asked: dict[Any, None] = {}

    def get(self, key: Any, default: Any = None) -> Any:
        self.asked[key] = None
        return super().get(key, default)


@cache
def walked(name: str) -> tuple[SearchResult, tuple[Any, ...]]:
    """Explore a scenario and return the result and the table entries that it used."""
    steps, turns = Recorder(STEPS), Recorder(KEY_STEPS)
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(session, "STEPS", steps)
        patch.setattr(directory, "KEY_STEPS", turns)
        found = walk((WALKS | FAR)[name].plan)
    return found, (*steps.asked, *turns.asked)


def expect(found: SearchResult, states: int) -> None:
    """Assert that the search found no violation and visited `states` states."""
    assert not found.violation, "\n".join([found.violation, *found.story])
    assert found.states == states


@pytest.mark.slow
@pytest.mark.parametrize("name", WALKS)
def test_invariants_hold_in_every_interleaving(name: str) -> None:
    expect(walked(name)[0], WALKS[name].states)


@pytest.mark.slow
@pytest.mark.long
@pytest.mark.timeout(3600)
@pytest.mark.parametrize("name", FAR)
def test_invariants_hold_in_large_scenarios(name: str) -> None:
    expect(walk(FAR[name].plan), FAR[name].states)


def test_scenarios_cover_transition_tables() -> None:
    asked = {key for name in WALKS for key in walked(name)[1]}
    missing = [key for key in (*STEPS, *KEY_STEPS) if key not in asked]
    assert [(state.name, event.name) for state, event in missing] == UNMET


@pytest.mark.slow
@pytest.mark.parametrize("rule", NEEDED, ids=lambda rule: rule.name.lower())
def test_disabling_rule_causes_violation(rule: Rule) -> None:
    found = walk(NEEDED[rule]._replace(without=frozenset([rule])))
    assert found.violation
    assert found.story


@pytest.mark.parametrize("rule", NEEDED_FAR, ids=lambda rule: rule.name.lower())
def test_disabling_rule_causes_violation_in_recorded_trace(rule: Rule) -> None:
    plan, story = NEEDED_FAR[rule]
    violation = "a write is in the log while [0] can read"
    assert replay(plan._replace(without=frozenset([rule])), story) == violation
    assert replay(plan, story) == ""


@pytest.mark.slow
@pytest.mark.long
@pytest.mark.parametrize("rule", NEEDED_FAR, ids=lambda rule: rule.name.lower())
def test_search_finds_violations_with_long_traces(rule: Rule) -> None:
    assert walk(NEEDED_FAR[rule][0]._replace(without=frozenset([rule]))).violation


def test_every_rule_has_counterexample() -> None:
    assert set(Rule) == {*NEEDED, *NEEDED_FAR}


WRONG = {
    "a copy survives a write": (
        session, "STEPS", (Copy.SHARED, CopyEvent.INVALIDATE), CopyTransition(Copy.SHARED),
        Plan(parse_operations("0 read, 1 write")), "a write is in the log",
    ),
    "a copy survives a failover": (
        session, "STEPS", (Copy.SHARED, CopyEvent.TERM), CopyTransition(Copy.SHARED),
        Plan(parse_operations("0 read, 1 write"), terms=2), "a write is in the log",
    ),
    "an owner ignores a recall": (
        session, "STEPS", (Copy.EXCLUSIVE, CopyEvent.RECALL), CopyTransition(Copy.EXCLUSIVE),
        Plan(parse_operations("0 claim, 1 read")), "never becomes quiescent",
    ),
    "a key is read while it is being returned": (
        session, "STEPS",
        (Copy.RETURNING, CopyEvent.READ), CopyTransition(Copy.RETURNING, CopyAction.ASK),
        Plan(parse_operations("0 claim, 0 change, 0 evict, 0 read")), "a read returns 0",
    ),
    "a write does not wait": (
        directory, "KEY_STEPS",
        (KeyState.QUIET, KeyEvent.WRITE_SHARED), KeyStep(KeyState.WRITING, KeyAction.PROPOSE),
        Plan(parse_operations("0 read, 1 write")), "a write is in the log",
    ),
    "a read does not wait": (
        directory, "KEY_STEPS",
        (KeyState.CLEARING, KeyEvent.READ), KeyStep(KeyState.CLEARING, KeyAction.ANSWER),
        Plan(parse_operations("0 read, 0 read, 1 write")), "a write is in the log",
    ),
    "a read does not recall the key": (
        directory, "KEY_STEPS",
        (KeyState.QUIET, KeyEvent.READ_OWNED), KeyStep(KeyState.QUIET, KeyAction.ANSWER),
        Plan(parse_operations("0 claim, 0 change, 1 read")), "a read returns 0",
    ),
}  # fmt: skip


@pytest.mark.parametrize("name", WRONG)
def test_corrupted_transition_table_is_detected(name: str, monkeypatch: pytest.MonkeyPatch) -> None:
    module, table, key, entry, plan, violation = WRONG[name]
    monkeypatch.setattr(module, table, {**getattr(module, table), key: entry})
    assert violation in walk(plan).violation


def test_owner_keeps_changes_until_flush_is_certain(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """Replay a trace that is slow to find, in which the flush is lost with its leader."""
    plan = Plan(parse_operations("0 claim, 0 change, 1 flush, 1 read"), terms=2)
    story = (
        "begin 0, serve 0, begin 2, begin 3, apply, hear 0, begin 1, serve 2, hear_told 0, "
        "elect 0, serve 3, hear_told 0, take_back 0, apply"
    )
    assert replay(plan, story) == ""
    wrong = {
        **STEPS,
        (Copy.MODIFIED, CopyEvent.INVALIDATE): CopyTransition(Copy.INVALID, CopyAction.DROP),
    }
    monkeypatch.setattr(session, "STEPS", wrong)
    assert "is lost" in replay(plan, story)
