import random
from bisect import bisect_left
from collections.abc import Callable

import pytest
from hypothesis import given
from hypothesis import strategies as st

import broker.core.structures.sorted_ids as packed_module
from broker.core.structures.sorted_ids import CHUNK, SortedIds, SortedPairs

SMALL = st.integers(0, 40)
BIG = st.integers((1 << 64) - 40, (1 << 64) - 1)
NUMBERS = SMALL | BIG


@pytest.fixture(autouse=True, params=[4, CHUNK])
def chunk(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> None:
    """Also run each test with chunks so small that a few entries split and merge them."""
    size: int = request.param
    monkeypatch.setattr(packed_module, "CHUNK", size)
    monkeypatch.setattr(packed_module, "_SPARSE", max(2, size // 4))
    monkeypatch.setattr(packed_module, "_JOINT_MAX", size // 2 + 1)


IDS_STEPS = st.lists(
    st.tuples(st.sampled_from(["add", "add", "discard", "pop", "restore"]), NUMBERS), max_size=120
)


@given(IDS_STEPS, NUMBERS, NUMBERS)
def test_sorted_ids_behave_like_set(steps: list[tuple[str, int]], one: int, other: int) -> None:
    ids, model = SortedIds(), set[int]()
    for step, number in steps:
        if step == "add":
            assert ids.add(number) == (number not in model)
            model.add(number)
        elif step == "discard":
            assert ids.discard(number) == (number in model)
            model.discard(number)
        elif step == "pop" and model:
            assert ids.first == min(model)
            assert ids.pop_first() == min(model)
            model.discard(min(model))
        elif step == "restore":
            ids = SortedIds(ids.packed())
        ids.check()
    low, high = sorted((one, other))
    assert list(ids) == sorted(model)
    assert len(ids) == len(model)
    assert (one in ids) == (one in model)
    assert list(ids.at_least(one)) == [id for id in sorted(model) if id >= one]
    for a, b in ((low, high), (high, low)):
        assert ids.between(a, b).tolist() == [id for id in sorted(model) if a <= id <= b]
        assert ids.count_between(a, b) == sum(a <= id <= b for id in model)
    afresh = SortedIds()
    for id in model:
        afresh.add(id)
    assert afresh.packed() == ids.packed() == SortedIds(ids.packed()).packed()


@pytest.mark.parametrize("count", [0, 1, 30, 2000, 5900, 6000])
def test_discard_ascending_removes_only_given_ids(count: int) -> None:
    chance, ids = random.Random(count), SortedIds()
    present = set(chance.sample(range(10, 5990), 4000))
    unwanted = set(chance.sample(range(6000), count))
    for id in present:
        ids.add(id)
    ids.discard_ascending(sorted(unwanted))
    ids.check()
    assert list(ids) == sorted(present - unwanted)


PAIR = st.tuples(NUMBERS, st.integers(0, 6))
PAIRS_STEPS = st.lists(
    st.tuples(st.sampled_from(["add", "add", "add", "discard", "pop", "restore"]), PAIR),
    max_size=120,
)


@given(PAIRS_STEPS, PAIR, NUMBERS, st.integers(0, 9))
def test_sorted_pairs_behave_like_set(
    steps: list[tuple[str, tuple[int, int]]], pair: tuple[int, int], bound: int, limit: int
) -> None:
    pairs, model = SortedPairs(), set[tuple[int, int]]()
    for step, each in steps:
        if step == "add":
            assert pairs.add(*each) == (each not in model)
            model.add(each)
        elif step == "discard":
            assert pairs.discard(*each) == (each in model)
            model.discard(each)
        elif step == "pop":
            ones, others = pairs.pop_below(*each)
            popped = list(zip(ones, others, strict=True))
            assert popped == [low for low in sorted(model) if low[0] <= each[0]][: each[1]]
            model.difference_update(popped)
        elif step == "restore":
            pairs = SortedPairs(*pairs.packed())
        pairs.check()
    in_order = sorted(model)
    assert list(pairs) == in_order
    assert len(pairs) == len(model)
    if in_order:
        assert pairs.lowest == in_order[0]
    low, high = sorted((pair[0], bound))
    for a, b in ((low, high), (high, low)):
        assert pairs.firsts_between(a, b).tolist() == [one for one, _ in in_order if a <= one <= b]
        assert pairs.count_between(a, b) == sum(a <= one <= b for one, _ in in_order)
    assert pairs.page(pair, limit) == [each for each in in_order if each > pair][:limit]
    assert pairs.page(None, limit) == in_order[:limit]
    seconds = [other for one, other in in_order if one == bound]
    assert pairs.second_of(bound) == (seconds[0] if seconds else None)
    afresh = SortedPairs()
    for each in model:
        afresh.add(*each)
    assert afresh.packed() == pairs.packed()
    pairs.clear()
    assert (len(pairs), pairs.packed()) == (0, (b"", b""))


def _ascending(count: int) -> list[int]:
    return list(range(0, 3 * count, 3))


def _mixed(count: int) -> list[int]:
    numbers = _ascending(count)
    random.Random(1).shuffle(numbers)
    return numbers


@pytest.mark.parametrize("order", [_ascending, _mixed])
def test_chunks_split_on_insert_and_merge_on_removal(order: Callable[[int], list[int]]) -> None:
    """The remaining items occupy few chunks, whichever items were removed."""
    numbers = order(20 * packed_module.CHUNK)
    ids, pairs = SortedIds(), SortedPairs()
    for number in numbers:
        ids.add(number)
        pairs.add(number // 50, number)
    ids.check()
    pairs.check()
    assert list(ids) == sorted(numbers)
    kept = [number for at, number in enumerate(numbers) if at % 16 == 0]
    for number in set(numbers).difference(kept):
        assert ids.discard(number)
        assert pairs.discard(number // 50, number)
    ids.check()
    pairs.check()
    assert list(ids) == [number for _, number in pairs] == sorted(kept)
    chunks_max = 1 + 2 * len(kept) // packed_module._SPARSE
    assert len(ids._chunks) <= chunks_max
    assert len(pairs._chunks) <= chunks_max
    low = sorted(kept)[bisect_left(sorted(kept), numbers[5])]
    assert ids.between(low, low + 300).tolist() == [n for n in sorted(kept) if 0 <= n - low <= 300]


def test_captures_ignore_later_changes() -> None:
    chance, ids, pairs, captures = random.Random(1), SortedIds(), SortedPairs(), []
    for _ in range(3000):
        if chance.random() < 0.3:
            captures.append(((ids.capture(), *pairs.capture()), (ids.packed(), *pairs.packed())))
        number, step = chance.randrange(40), chance.randrange(12)
        if step < 6:
            ids.add(number)
            pairs.add(number, 7)
        elif step < 10:
            ids.discard(number)
            pairs.discard(number, 7)
        elif step == 10:
            ids.discard_ascending([number, number + 2])
            pairs.pop_below(number, 5)
        elif ids:
            ids.pop_first()
    for columns, expected in captures:
        assert tuple(map(b"".join, columns)) == expected
