"""Tests that `SortedKeys` behaves like a sorted set under insertions and removals."""

import random
from itertools import islice

import pytest
from hypothesis import given
from hypothesis import strategies as st

from broker.core.structures import sorted_ids
from broker.core.structures.sorted_ids import SortedKeys

KEYS = st.tuples(st.sampled_from(["", "a", "b"]), st.text("ab\0", max_size=3))


@pytest.mark.slow
@given(
    st.sets(KEYS),
    st.lists(st.tuples(st.booleans(), KEYS), max_size=80),
    st.none() | KEYS,
    st.integers(2, 6),
)
def test_sorted_keys_behave_like_sorted_set(
    loaded: set[tuple[str, str]],
    steps: list[tuple[bool, tuple[str, str]]],
    begin: object,
    most: int,
) -> None:
    before, sorted_ids.CHUNK = sorted_ids.CHUNK, most  # type: ignore[misc]
    try:
        order: SortedKeys[tuple[str, str]] = SortedKeys(loaded)
        model = set(loaded)
        for adds, key in steps:
            if adds and key not in model:
                order.add(key)
                model.add(key)
            elif not adds and key in model:
                order.discard(key)
                model.remove(key)
        expected = [key for key in sorted(model) if begin is None or key >= begin]  # type: ignore[operator]
        assert list(order if begin is None else order.at_least(begin)) == expected  # type: ignore[arg-type]
    finally:
        sorted_ids.CHUNK = before  # type: ignore[misc]


def test_paging_visits_all_stable_keys_despite_concurrent_changes() -> None:
    chance = random.Random(7)
    order: SortedKeys[int] = SortedKeys()
    stay = chance.sample(range(0, 1_000_000, 2), 20_000)
    for key in stay:
        order.add(key)
    seen: list[int] = []
    begin: int | None = None
    come: list[int] = []
    while page := list(islice(order if begin is None else order.at_least(begin), 300)):
        seen += page
        begin = page[-1] + 1
        new = [key for key in chance.sample(range(1, 1_000_000, 2), 200) if key not in come]
        for key in new:
            order.add(key)
        for key in come:
            order.discard(key)
        come = new
    assert [key for key in seen if key % 2 == 0] == sorted(stay)
    assert seen == sorted(set(seen))
