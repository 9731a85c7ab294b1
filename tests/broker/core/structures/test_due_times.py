import pytest
from hypothesis import given
from hypothesis import strategies as st

from broker.core.structures.due_times import DueTimes, restore_due_times

IDS = st.integers(0, 30) | st.integers((1 << 64) - 5, (1 << 64) - 1)
DUES = st.integers(0, 12) | st.integers((1 << 64) - 3, (1 << 64) - 1)
STEPS = st.lists(
    st.tuples(st.sampled_from(["add", "add", "add", "remove", "pop", "restore"]), IDS, DUES),
    max_size=100,
)


@pytest.mark.slow
@given(STEPS, IDS, IDS, DUES, st.integers(0, 5))
def test_due_times_behave_like_dict(
    steps: list[tuple[str, int, int]], one: int, other: int, due: int, limit: int
) -> None:
    due_times, model = DueTimes(), dict[int, int]()
    for step, id, when in steps:
        if step == "add":
            due_times.add(id, when)
            model[id] = when
        elif step == "remove":
            assert due_times.remove(id) == (model.pop(id, None) is not None)
        elif step == "pop":
            by_due = sorted((due, id) for id, due in model.items() if due <= when)
            popped = due_times.pop_due(when, limit)
            assert popped == [id for _, id in by_due[:limit]]
            for id in popped:
                del model[id]
        elif step == "restore":
            due_times = restore_due_times(due_times.packed())
        due_times.check()
        assert due_times.next_due() == min(model.values(), default=None)
    assert len(due_times) == len(model)
    assert list(due_times) == sorted(model)
    assert due_times.due_of(one) == model.get(one)
    assert (one in due_times) == (one in model)
    low, high = sorted((one, other))
    assert due_times.between(low, high).tolist() == [i for i in sorted(model) if low <= i <= high]
    assert due_times.count_between(low, high) == sum(low <= i <= high for i in model)
    in_order = sorted((due, id) for id, due in model.items())
    assert due_times.page(None, limit) == in_order[:limit]
    assert due_times.page((due, one), limit) == [e for e in in_order if e > (due, one)][:limit]
    afresh = DueTimes()
    for id, when in reversed(model.items()):
        afresh.add(id, when)
    assert afresh.packed() == due_times.packed() == restore_due_times(due_times.packed()).packed()
    due_times.clear()
    assert (len(due_times), due_times.next_due(), due_times.packed()) == (0, None, b"")


def test_items_due_together_are_popped_in_id_order() -> None:
    due_times = DueTimes()
    for id in range(5000):
        due_times.add(id, 7 if id % 2 else 6)
    assert due_times.pop_due(5, 10_000) == []
    expected = [*range(0, 5000, 2), *range(1, 5000, 2)]
    assert due_times.pop_due(7, 3000) == expected[:3000]
    due_times.check()
    assert due_times.pop_due(7, 10_000) == expected[3000:]
    assert len(due_times) == 0


def test_paging_visits_all_items_in_order() -> None:
    due_times = DueTimes()
    for id in range(4000):
        due_times.add(id, id * 7919 % 1013)
    seen: list[tuple[int, int]] = []
    while page := due_times.page(seen[-1] if seen else None, 333):
        assert len(page) <= 333
        seen += page
    assert seen == sorted((id * 7919 % 1013, id) for id in range(4000))
