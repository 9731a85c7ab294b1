"""Tests for the binary search with which a timeline skips old messages in a long queue."""

from bisect import bisect_right

from hypothesis import given
from hypothesis import strategies as st

from broker.tasks.workflow.queues import find_largest


@given(st.sets(st.integers(1, 1 << 48) | st.integers(1, 300), min_size=1).map(sorted))
def test_last_message_id_is_found_in_few_lookups(numbers: list[int]) -> None:
    asked: list[int] = []

    def first_behind(number: int) -> int | None:
        asked.append(number)
        return next(iter(numbers[bisect_right(numbers, number) :]), None)

    assert find_largest(numbers[0], first_behind) == numbers[-1]
    assert len(asked) <= 70
