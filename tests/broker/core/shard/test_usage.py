"""Tests of the sample from which an owner's disk usage is estimated."""

import pytest

from broker.core.shard.usage import SAMPLES, _sample_rank


@pytest.mark.parametrize("count", [1, 2, SAMPLES, SAMPLES + 1, 3 * SAMPLES - 1, 100_000])
def test_shifted_sample_measures_no_item_twice(count):
    samples = min(count, SAMPLES)
    chosen = {
        tuple(_sample_rank(number, samples, count, shift) for number in range(samples))
        for shift in range(50)
    }
    for ranks in chosen:
        assert len(set(ranks)) == samples and 0 <= min(ranks) <= max(ranks) < count
    assert len(chosen) > 1 or count < 2 * SAMPLES
