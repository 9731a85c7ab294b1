"""Tests the cache history checker with histories known to be valid or invalid."""

from random import Random

import pytest

from tests.chaos.histories.call_search import CallSearch, check_calls, check_unwritten_reads
from tests.chaos.histories.calls import Call, CallType, Value
from tests.chaos.histories.history import NEVER


def put(value: str, began: float, ended: float = NEVER, version: int = 0) -> Call:
    return Call(CallType.PUT, "k", "w", began, ended, ended < NEVER, value, version=version)


def read(value: Value, began: float, ended: float, version: int = 0, who: str = "r") -> Call:
    return Call(CallType.READ, "k", who, began, ended, True, value, version=version)


def replace(value: str, over: str, began: float, ended: float, *, done: bool = True) -> Call:
    return Call(CallType.REPLACE, "k", "w", began, ended, done, value, over)


def delete(began: float, ended: float = NEVER, *, done: bool = True) -> Call:
    return Call(CallType.DELETE, "k", "w", began, ended, done and ended < NEVER)


def add(value: str, began: float, ended: float, *, done: bool = True) -> Call:
    return Call(CallType.ADD, "k", "w", began, ended, done, value)


def count(value: int, began: float, ended: float = NEVER) -> Call:
    return Call(CallType.COUNT, "k", "w", began, ended, ended < NEVER, value or None)


GOOD = {
    "nothing there": [read(None, 0, 1)],
    "read during the write": [put("a", 0, 9), read(None, 1, 2), read("a", 3, 4)],
    "read by two during the write": [put("a", 0, 9), read("a", 1, 5), read(None, 2, 3, who="s")],
    "unanswered, done immediately": [put("a", 0), read("a", 1, 2)],
    "unanswered, done late": [put("a", 0), put("b", 1, 2), read("b", 3, 4), read("a", 5, 6)],
    "unanswered, never done": [put("a", 0, 1), put("b", 2), read("a", 9, 10)],
    "unanswered delete, done late": [put("a", 0, 1), delete(2), read("a", 3, 4), read(None, 5, 6)],
    "deleted because of one unanswered": [put("a", 0), delete(1, 2), read(None, 3, 4)],
    "replaced": [put("a", 0, 1), replace("b", "a", 2, 3), replace("c", "a", 4, 5, done=False)],
    "added where nothing is": [add("a", 0, 1), add("b", 2, 3, done=False), read("a", 4, 5)],
    "counted": [count(1, 0, 1), count(0, 2), count(3, 3, 4), read(3, 5, 6)],
    "versions order two writes": [
        put("a", 0, 9, 7),
        put("b", 0, 9, 5),
        read("b", 1, 2),
        read("a", 3, 4, 7),
    ],
}
BAD = {
    "old after an acknowledged write": [put("a", 0, 1), put("b", 2, 3), read("a", 4, 5)],
    "new, then old by another reader": [
        put("a", 0, 1),
        put("b", 2, 9),
        read("b", 3, 4),
        read("a", 5, 6, who="s"),
    ],
    "lost update": [put("a", 0, 1), replace("b", "a", 2, 6), replace("c", "a", 3, 7)],
    "resurrected": [put("a", 0, 1), delete(2, 3), read("a", 4, 5)],
    "resurrected after a while": [
        put("a", 0, 1),
        delete(2, 9),
        read(None, 3, 4),
        read("a", 5, 6),
    ],
    "before its put": [read("a", 0, 1), put("a", 2, 3)],
    "before its unanswered put": [read("a", 0, 1), put("a", 2)],
    "never written": [read("a", 0, 1)],
    "an acknowledged write is gone": [put("a", 0, 1), read(None, 2, 3)],
    "one unanswered is done twice": [
        put("a", 0),
        read("a", 1, 2),
        put("b", 3, 4),
        read("b", 5, 6),
        read("a", 7, 8),
    ],
    "added over something": [put("a", 0, 1), add("b", 2, 3)],
    "not added where nothing is": [add("a", 0, 1, done=False)],
    "not replaced though it stood there": [put("a", 0, 1), replace("b", "a", 2, 3, done=False)],
    "deleted where nothing is": [delete(0, 1)],
    "the same sum twice": [count(1, 0, 5), count(1, 1, 6)],
    "a sum left out": [count(1, 0, 1), count(3, 2, 3)],
    "versions against time": [put("a", 0, 1, 7), put("b", 2, 3, 5), read("b", 4, 5)],
    "two versions of a value": [put("a", 0, 1, 7), read("a", 2, 3, 8)],
}


@pytest.mark.parametrize("name", GOOD)
def test_valid_cache_history_is_accepted(name: str) -> None:
    verdict = check_calls(GOOD[name])
    assert not verdict.objections
    assert not list(check_unwritten_reads(GOOD[name]))


@pytest.mark.parametrize("name", BAD)
def test_invalid_cache_history_is_rejected(name: str) -> None:
    assert check_calls(BAD[name]).objections


def test_weak_check_reports_only_reads_of_values_not_yet_written() -> None:
    assert list(check_unwritten_reads(BAD["before its put"]))
    assert list(check_unwritten_reads(BAD["never written"]))
    assert not list(check_unwritten_reads(BAD["resurrected"]))


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(3))
def test_long_history_is_checked_in_linear_number_of_steps(seed: int) -> None:
    calls = _long(Random(seed), 4_000)
    found = CallSearch(calls).run()
    assert found.decided
    assert not found.stuck
    assert found.steps < 2 * len(calls)
    # Add one stale read late in the history.
    place = next(i for i in range(3_000, 4_000) if calls[i].did is CallType.READ and calls[i].value)
    late = calls[place]._replace(began=calls[place].ended + 500, ended=calls[place].ended + 501)
    rules = [rule for rule, _ in check_calls([*calls, late], 3_000).objections]
    assert rules[0] == "versions never regress"
    assert rules[-1].startswith("some order explains all calls")


def _long(random: Random, length: int) -> list[Call]:
    """Return a valid history of concurrent calls in which a few get no response."""
    calls: list[Call] = []
    state, version, now = None, 0, 0.0
    for number in range(length):
        now += random.expovariate(1.0)
        began, ended = now - random.expovariate(0.3), now + random.expovariate(0.3)
        draw = random.random()
        if draw < 0.7:
            looked = random.random() < 0.3 and state is not None
            calls.append(read(state, began, ended, version if looked else 0))
            continue
        version = number + 1
        if draw < 0.9:
            state = f"v{number}"
            calls.append(put(state, began, ended, version))
        else:
            calls.append(delete(began, ended, done=state is not None))
            state = None
        if random.random() < 0.03:
            calls[-1] = calls[-1]._replace(ended=NEVER, done=False, version=0)
    return calls
