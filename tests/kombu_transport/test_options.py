"""Tests of transport option parsing, warnings and errors."""

from typing import Any

import pytest

from broker.errors import ConfigError
from kombu_transport.config.options import Options, parse


def test_missing_options_use_defaults() -> None:
    assert parse(None) == parse({}) == Options()
    assert Options().confirm_publish


def test_options_of_other_transports_are_ignored() -> None:
    others = {"max_retries": 3, "interval_start": 0, "errback": print, "visibility_timeout": 1}
    assert parse({**others, "confirm_publish": False}) == Options(confirm_publish=False)


def test_timeout_accepts_integer() -> None:
    assert parse({"request_timeout": 3}).request_timeout == 3.0


def test_eta_lead_defaults_to_five_and_accepts_zero() -> None:
    assert Options().eta_lead == 5
    assert parse({"eta_lead": 0}).eta_lead == 0


@pytest.mark.parametrize(
    ("name", "value"),
    [
        ("confirm_publish", "no"),
        ("confirm_publish", 1),
        ("request_timeout", "soon"),
        ("request_timeout", 0),
        ("publish_window", 1.5),
        ("publish_window", -1),
        ("eta_lead", -0.1),
        ("eta_lead", float("nan")),
        ("eta_lead", float("inf")),
        ("eta_lead", "soon"),
        ("connection_name", 7),
    ],
)
def test_invalid_value_raises_error_that_names_option(name: str, value: Any) -> None:
    with pytest.raises(ConfigError, match=name):
        parse({name: value})
