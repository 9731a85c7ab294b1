"""Tests for parsing and formatting concurrency and rate limits."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from broker.cli.named_values import arguments_from, settings_from
from broker.wire.key_limits import (
    STARTS_MAX,
    WINDOW_MS_MAX,
    KeyLimits,
    Rate,
    limits_error,
    limits_of,
    rate_of,
)


@pytest.mark.parametrize(
    ("written", "shown"),
    [
        ("60/m", "60/m"),
        (" 60 / min ", "60/m"),
        ("5000/hour", "5000/h"),
        ("10/60s", "10/m"),
        ("300/15 minutes", "300/15m"),
        ("1/1500ms", "1/1500ms"),
        ("7", "7/s"),
        (7, "7/s"),
    ],
)
def test_rate_is_parsed_and_normalized(written: object, shown: str) -> None:
    assert str(rate_of(written)) == shown


@pytest.mark.parametrize("wrong", ["", "0/s", "0.5/s", "5/0s", "5/M", "5/32d", "5/", -1, True, 1.5])
def test_invalid_rate_is_rejected_with_reason(wrong: object) -> None:
    assert limits_error({"x-rate": wrong}, "x-").startswith("argument 'x-rate' must ")
    assert limits_of({"x-rate": wrong}) is None


@given(st.builds(Rate, st.integers(1, STARTS_MAX), st.integers(1, WINDOW_MS_MAX)))
def test_rate_round_trips_through_string(rate: Rate) -> None:
    assert rate_of(str(rate)) == rate


def test_stricter_of_argument_and_policy_applies() -> None:
    arguments = arguments_from(
        ("x-running=5", "x-running-per-key=1", "x-rate=2/s", "x-rate-margin=2s")
    )
    policy = settings_from(
        ("running=3", "running-per-key=2", "rate=60/m", "rate-per-key=9", "rate-margin=0")
    )
    assert limits_of(arguments, policy) == KeyLimits(3, 1, Rate(60, 60_000), Rate(9, 1000), 2000)
