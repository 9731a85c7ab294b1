"""Tests for per-queue message rates, which are averaged over the last few seconds."""

from broker.services.queues.rates import SLICE_MS, SLICES, Rate, Rates


def count(rates: Rates, queue: int, *counts: int) -> None:
    row = rates.row(queue)
    for column, number in enumerate(counts):
        row[column] += number


def test_idle_queue_has_zero_rates() -> None:
    rates = Rates(0)
    assert rates.rate_of_queue(7) == Rate()
    rates.tick(SLICE_MS)
    assert rates.rate_of_queue(7) == Rate(0, 0, 0)


def test_rates_are_averaged_over_recent_slices_per_queue() -> None:
    rates = Rates(1_000_000)
    for second in range(1, SLICES + 1):
        count(rates, 7, 100, 50, 20 * second)
        count(rates, 8, 1)
        rates.tick(1_000_000 + second * SLICE_MS)
    assert rates.rate_of_queue(7) == Rate(100, 50, 60)
    assert rates.rate_of_queue(8) == Rate(1, 0, 0)


def test_counts_outside_window_are_dropped() -> None:
    rates = Rates(0)
    count(rates, 7, 1000)
    for second in range(1, SLICES + 1):
        rates.tick(second * SLICE_MS)
        assert rates.rate_of_queue(7).published > 0
    rates.tick((SLICES + 1) * SLICE_MS)
    assert rates.rate_of_queue(7) == Rate()


def test_rate_uses_actual_duration_of_long_slice() -> None:
    rates = Rates(SLICE_MS)
    for _ in range(SLICES):
        rates.tick(2 * SLICE_MS)  # too early to start another slice
    count(rates, 7, 300)
    rates.tick(4 * SLICE_MS)
    assert rates.rate_of_queue(7).published == 100.0


def test_taken_counts_end_within_a_slice_and_leave_rates_unchanged() -> None:
    rates = Rates(0)
    count(rates, 7, 3, 2, 1)
    count(rates, 8, 1)
    assert rates.take_counts() == {7: [3, 2, 1], 8: [1, 0, 0]}
    count(rates, 7, 10)
    rates.tick(SLICE_MS)
    count(rates, 7, 100)
    assert rates.take_counts() == {7: [110, 0, 0]}
    assert rates.take_counts() == {}
    assert rates.rate_of_queue(7) == Rate(13, 2, 1)
