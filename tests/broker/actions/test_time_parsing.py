"""Tests for parsing absolute and relative times such as `2h` or `yesterday 8:00`."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from broker.actions.times import UNIX_MS_MAX, parse_time_ms
from broker.errors import ConfigError

HOUR = 3_600_000
MIDNIGHT = 1_896_048_000_000  # 2030-01-31
NOW = MIDNIGHT + 10 * HOUR


@pytest.mark.parametrize(
    ("text", "unix_ms"),
    [
        ("2h", NOW - 2 * HOUR),
        (" 2 hours ago", NOW - 2 * HOUR),
        ("-90s", NOW - 90_000),
        ("now", NOW),
        ("Today", MIDNIGHT),
        ("yesterday 8:00", MIDNIGHT - 16 * HOUR),
        ("08:00", MIDNIGHT + 8 * HOUR),
        ("23:00", MIDNIGHT - HOUR),
        ("2030-01-31", MIDNIGHT),
        ("2030-01-31T08:00:00.25Z", MIDNIGHT + 8 * HOUR + 250),
        ("2030-01-31 08:00:00 UTC", MIDNIGHT + 8 * HOUR),
        ("2030-01-31T08:00+01:00", MIDNIGHT + 7 * HOUR),
        ("2030-01-31T08:00 01:00", MIDNIGHT + 7 * HOUR),
        ("2030-01-31T08:00:00-0530", MIDNIGHT + 13 * HOUR + HOUR // 2),
        (str(NOW), NOW),
        (str(NOW // 1000), NOW),
        ("0", 0),
        ("1960-01-01", 1),  # not 0, which as `until` would match everything
    ],
)
def test_time_formats_are_parsed(text: str, unix_ms: int) -> None:
    assert parse_time_ms("since", text, NOW) == unix_ms


@pytest.mark.parametrize("text", ["15", "2030", "25:00", "2030-02-30", "1M", "t", "nan", "9" * 400])
def test_ambiguous_or_invalid_time_is_rejected(text: str) -> None:
    with pytest.raises(ConfigError, match=r"since '.*' is not a valid time: use 2h"):
        parse_time_ms("since", text, NOW)


@given(st.text() | st.text("0123456789-+:. tzhde", max_size=25))
def test_any_string_parses_in_range_or_raises_config_error(text: str) -> None:
    try:
        unix_ms = parse_time_ms("since", text, NOW)
    except ConfigError:
        return
    assert 0 <= unix_ms < UNIX_MS_MAX
