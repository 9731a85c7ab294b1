"""Tests for the bucket counts of duration histograms and for merging them."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from broker.core.structures.metrics import DurationHistogram

pytestmark = pytest.mark.slow

BOUNDS_MS = (1, 5, 300, 100_000)
DURATIONS = st.lists(st.integers(0, 200_000) | st.sampled_from(BOUNDS_MS))


@given(DURATIONS, DURATIONS)
def test_merged_histogram_has_cumulative_bucket_counts(some: list[int], more: list[int]) -> None:
    one, other, taken = DurationHistogram(BOUNDS_MS), DurationHistogram(BOUNDS_MS), some + more
    for durations, all_ms in ((one, some), (other, more)):
        for ms in all_ms:
            durations.add(ms)
    one.merge(other)
    assert one.sum_ms == sum(taken)
    assert one.buckets() == [
        ("0.001", sum(ms <= 1 for ms in taken)),
        ("0.005", sum(ms <= 5 for ms in taken)),
        ("0.3", sum(ms <= 300 for ms in taken)),
        ("100.0", sum(ms <= 100_000 for ms in taken)),
        ("+Inf", len(taken)),
    ]
