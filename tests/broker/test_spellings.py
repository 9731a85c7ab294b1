"""Tests that all parsers of durations, sizes, rates and booleans accept common spellings."""

from collections.abc import Callable
from fractions import Fraction

import click
import pytest
from hypothesis import given
from hypothesis import strategies as st

from broker.actions.times import parse_time_ms
from broker.cli import cli
from broker.cli.connection import per_second, seconds
from broker.cli.named_values import arguments_from, settings_from
from broker.client.session.durations import parse_duration, size
from broker.errors import ConfigError
from broker.http.endpoints import BOOLEAN
from broker.http.responses import BadRequest
from broker.wire.key_limits import Rate, rate_of
from broker.wire.rate_spellings import canonical_rate

NOW_MS = 1_798_279_200_000  # 2026-12-26 10:00 UTC


def node_setting(name: str, text: str) -> int:
    option = next(param for param in cli.commands["node"].params if param.name == name)
    return option.type.convert(text, option, None)


MILLISECOND_PARSERS: list[Callable[[str], float]] = [
    lambda text: settings_from((f"message-ttl={text}",))["message-ttl"],
    lambda text: arguments_from((f"x-expires={text}",))["x-expires"],
    lambda text: node_setting("grace_ms", text),
]


@pytest.mark.parametrize(
    ("text", "expected_s"),
    [
        ("30 mins", 1800),
        ("2hrs", 7200),
        ("1 HR 5 secs", 3605),
        (".5h", 1800),
        ("1.500s", 1.5),
        ("500 msec", 0.5),
        ("2wks", 14 * 86_400),
        ("1y", 365 * 86_400),
    ],
)
def test_duration_is_accepted_everywhere(text: str, expected_s: float) -> None:
    assert parse_duration(text) == seconds(text) == expected_s
    assert NOW_MS - parse_time_ms("since", text, NOW_MS) == expected_s * 1000
    assert [parse(text) for parse in MILLISECOND_PARSERS] == [expected_s * 1000] * 3


@pytest.mark.parametrize("text", ["60.000", "60.000ms", "1.5", "1M", "1e308", "9" * 400 + "s"])
@pytest.mark.parametrize("parse", MILLISECOND_PARSERS)
def test_ambiguous_milliseconds_are_rejected(parse: Callable[[str], float], text: str) -> None:
    with pytest.raises(click.BadParameter):
        parse(text)


@pytest.mark.parametrize(("text", "expected_s"), [("5", 5), ("5s", 5), ("2min", 120)])
def test_watch_interval_is_not_taken_as_search_term(text: str, expected_s: int) -> None:
    context = cli.commands["task"].commands["list"].make_context("list", ["--watch", text])
    assert context.params["words"] == ()
    assert context.meta["broker.cli.output.every"] == expected_s


@pytest.mark.parametrize("text", ["2030013108", "202612261000", "20261226100000"])
def test_date_without_separators_is_not_read_as_unix_time(text: str) -> None:
    with pytest.raises(ConfigError, match="is not a valid time"):
        parse_time_ms("since", text, NOW_MS)


def test_current_unix_time_resembling_date_is_accepted() -> None:
    assert parse_time_ms("since", "2030013108", 2_030_013_200_000) == 2_030_013_108_000


@pytest.mark.parametrize(
    ("text", "expected"),
    [("2Gi", 2 << 30), ("1.5 Mi", 3 << 19), ("2GB", 2 * 10**9), ("9 bytes", 9)],
)
def test_size_is_accepted_everywhere(text: str, expected: int) -> None:
    assert size(text) == node_setting("store_bytes_max", text) == expected
    assert settings_from((f"max-length-bytes={text}",)) == {"max-length-bytes": expected}


@pytest.mark.parametrize("text", ["2G", "60.000", "60.000b", "9" * 400 + "GB"])
def test_ambiguous_size_is_rejected(text: str) -> None:
    with pytest.raises(ValueError, match=r"not a size|ambiguous"):
        size(text)


@pytest.mark.parametrize(
    ("text", "canonical", "expected_per_s"),
    [
        ("0.5/s", "1/2s", 0.5),
        ("2.5/s", "2/800ms", 2.5),
        ("100/H", "100/h", 1 / 36),
        ("60/Min", "60/m", 1),
        ("60 per minute", "60/m", 1),
        ("9/1.5hrs", "9/90m", 1 / 600),
        ("60/min", "60/min", 1),
    ],
)
def test_rate_is_accepted_everywhere(text: str, canonical: str, expected_per_s: float) -> None:
    assert canonical_rate(text) == canonical
    assert isinstance(rate_of(canonical), Rate)
    assert per_second(text) == pytest.approx(expected_per_s)


@pytest.mark.parametrize("text", ["60/M", "1.000/h", "0.0/s", "1/0.0s", "-1/s", "fast"])
def test_ambiguous_rate_is_rejected(text: str) -> None:
    assert isinstance(rate_of(canonical_rate(text)), str)
    with pytest.raises(click.BadParameter):
        per_second(text)


@pytest.mark.parametrize("text", ["0.5/s", "100/H", "1/w"])
def test_replicated_rate_grammar_is_unchanged(text: str) -> None:
    """Replicas of earlier versions ignore these rates in the log, so current ones must too."""
    assert isinstance(rate_of(text), str)


@given(st.integers(1, 99_999))
def test_fractional_rate_is_never_exceeded(hundredths: int) -> None:
    rate = rate_of(canonical_rate(f"{hundredths / 100:.2f}/s"))
    actual = Fraction(rate.starts * 1000, rate.window_ms)
    assert 0.99 < actual / Fraction(hundredths, 100) <= 1


@pytest.mark.parametrize(
    ("text", "expected"),
    [("True", True), ("YES", True), ("on", True), ("1", True), ("False", False), ("no", False)],
)
def test_boolean_is_accepted_everywhere(text: str, expected: bool) -> None:
    assert BOOLEAN.value_of("tracebacks", [text]) is expected
    assert settings_from((f"paused={text}",))["paused"] is expected
    assert node_setting("require_security", text) is expected


def test_unknown_boolean_is_rejected() -> None:
    with pytest.raises(BadRequest, match="not a boolean"):
        BOOLEAN.value_of("tracebacks", ["maybe"])
