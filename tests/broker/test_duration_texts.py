"""Tests for the formats of ages, measured times and configured times."""

import pytest

from broker.text.formatting import age_text, duration_text, period_text


@pytest.mark.parametrize(
    ("seconds", "texts"),
    [
        (0, ("0s", "0ms", "0 seconds")),
        (0.00042, ("0s", "0.4ms", "0.00042 seconds")),
        (0.9996, ("0s", "1s", "0.9996 seconds")),
        (9.96, ("9s", "10s", "9.96 seconds")),
        (60, ("60s", "60s", "1 minute")),
        (119, ("119s", "119s", "119 seconds")),
        (170, ("2m", "2.8m", "170 seconds")),
        (7200, ("2h", "2h", "2 hours")),
        (86_400, ("24h", "24h", "1 day")),
        (216_000, ("2d", "2.5d", "60 hours")),
    ],
)
def test_time_is_shown_in_a_fitting_unit(seconds: float, texts: tuple[str, str, str]) -> None:
    assert (age_text(seconds), duration_text(seconds), period_text(seconds)) == texts


def test_clock_skew_does_not_cause_negative_times() -> None:
    assert (age_text(-3), duration_text(-3)) == ("0s", "0ms")
