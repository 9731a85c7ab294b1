import sys
from array import array
from bisect import insort

import pytest
from hypothesis import given
from hypothesis import strategies as st

from broker.core.structures.sorted_ids import SortedIds
from broker.services.queues.ready_ids import ReadyIds, restore_ready_ids
from tests.support.allocations import peak_bytes

STEPS = ["new", "take", "take", "return", "discard", "restore"]


@pytest.mark.slow
@given(
    st.lists(st.tuples(st.sampled_from(STEPS), st.integers(0, 1 << 20)), max_size=60),
    st.sampled_from([1, 700, 3000]),
)
def test_ready_ids_behave_like_sorted_set(steps: list[tuple[str, int]], times: int) -> None:
    """A large `times` triggers compaction and removes IDs from the middle of a long array."""
    ready_ids, inside, outside = ReadyIds(), list[int](), list[int]()
    newest = 0
    captures = []
    for step, chance in steps:
        if chance % 4 == 0:
            captures.append((ready_ids.capture(), array("Q", inside).tobytes()))
        if step == "new":
            for _ in range(2 * times):
                newest += 3
                ready_ids.ids.append(newest)
                inside.append(newest)
        elif step == "take":
            for _ in range(min(times, len(inside))):
                assert ready_ids.first == inside[0]
                outside.append(ready_ids.take())
                assert outside[-1] == inside.pop(0)
        elif step == "return" and outside:
            back = outside.pop(chance % len(outside))
            ready_ids.put(back)
            insort(inside, back)
        elif step == "discard" and inside:
            outside.append(inside.pop(chance % len(inside)))
            assert ready_ids.discard(outside[-1])
            assert not ready_ids.discard(outside[-1])
        elif step == "restore":
            ready_ids = restore_ready_ids(ready_ids.packed())
        assert len(ready_ids) == len(inside)
    assert ready_ids.packed() == array("Q", inside).tobytes()
    assert all(b"".join(pieces) == expected for pieces, expected in captures)
    assert sorted(ready_ids) == inside
    assert all(id in ready_ids for id in inside[:50] + inside[-50:])
    assert not any(id in ready_ids for id in outside[:50] + outside[-50:])
    if inside:
        low, high = inside[len(inside) // 3], inside[len(inside) * 2 // 3] + 1
        within = [id for id in inside if low <= id <= high]
        assert ready_ids.between(low, high).tolist() == within
        assert ready_ids.count_between(low, high) == len(within)
        assert ready_ids.after(low, 7) == [id for id in inside if id > low][:7]


def test_capture_merges_returned_ids_in_bounded_pieces() -> None:
    ready_ids = ReadyIds(array("Q", range(10, 200_000, 2)))
    returned = (1, 11, 65_545, 65_547, 199_997)  # before, within and between the slices
    for id in returned:
        ready_ids.put(id)
    pieces = list(ready_ids.capture())
    assert b"".join(pieces) == array("Q", sorted([*ready_ids.ids, *returned])).tobytes()
    assert max(map(len, pieces)) < 300_000


def test_ready_ids_use_about_eight_bytes_per_message() -> None:
    ready_ids = ReadyIds()
    for id in range(1_000_000):
        ready_ids.ids.append(id << 20)
    assert sys.getsizeof(ready_ids.ids) < 9_500_000


def test_taking_ids_frees_memory() -> None:
    ready_ids = ReadyIds()
    ready_ids.ids.extend(range(100_000))
    for _ in range(90_000):
        ready_ids.take()
    assert sys.getsizeof(ready_ids.ids) < 8 * 30_000


def test_discarding_ids_from_front_frees_memory() -> None:
    ready_ids = ReadyIds()
    ready_ids.ids.extend(range(100_000))
    for id in range(90_000):
        assert ready_ids.discard(id)
    assert sys.getsizeof(ready_ids.ids) < 8 * 30_000


@pytest.mark.parametrize("returned", [(), (1,), (1, 20_001), (1, 999_999)])
def test_discarding_from_middle_inserts_few_ids_individually(
    returned: tuple[int, ...], monkeypatch: pytest.MonkeyPatch
) -> None:
    """Inserting a long queue's ids one at a time would stall the node."""
    ready_ids, inside = ReadyIds(), set(returned)
    ready_ids.returned = SortedIds(array("Q", returned).tobytes()) if returned else None
    added, add = list[int](), SortedIds.add
    monkeypatch.setattr(SortedIds, "add", lambda self, x: added.append(x) or add(self, x))
    for first in (20_000, 2_000_000, 3_000_000):
        ready_ids.ids.extend(new := range(first, first + 20_000, 2))
        assert ready_ids.discard(first + 100)
        inside |= set(new) - {first + 100}
    assert len(added) <= len(returned)
    assert ready_ids.returned is not None
    ready_ids.returned.check()
    assert ready_ids.packed() == array("Q", sorted(inside)).tobytes()


def test_discarding_recent_id_during_capture_does_not_copy_queue() -> None:
    ready_ids = ReadyIds(array("Q", range(100_000)))
    before, pieces = ready_ids.ids.tobytes(), ready_ids.capture()
    assert peak_bytes(lambda: ready_ids.discard(99_990)) < 1000
    for id in range(99_999, 90_000, -1):  # reaches the part that the capture has not copied
        ready_ids.discard(id)
    assert b"".join(pieces) == before and len(ready_ids) == 90_001


def test_capture_after_discarding_old_id_does_not_copy_queue() -> None:
    ready_ids = ReadyIds(array("Q", range(100_000)))
    ready_ids.discard(7)
    assert peak_bytes(ready_ids.capture) < 50_000
