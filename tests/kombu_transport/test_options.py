"""Tests of transport option parsing, warnings and errors."""

from __future__ import annotations

from typing import Any

import pytest

from broker.errors import ConfigError
from kombu_transport.options import Options, parse


def test_missing_options_use_defaults() -> None:
    assert parse(None) == parse({}) == Options()
    assert Options().confirm_publish


def test_options_of_other_transports_are_ignored() -> None:
    others = {"max_retries": 3, "interval_start": 0, "errback": print, "visibility_timeout": 1}
    assert parse({**others, "confirm_publish": False}) == Options(confirm_publish=False)


def test_warning_is_logged_once_for_misspelled_option_but_not_for_unrelated_ones(
    caplog: pytest.LogCaptureFixture,
) -> None:
    caplog.set_level(
        "WARNING", "kombu_transport.options"
    )  # another test's worker may set the root level
    others = {"max_retries": 3, "connect_timeout": 4, "socket_connect_timeout": 1, "region": "x"}
    for _ in range(2):
        assert parse({**others, "confirm_publsh": False, "SessionGrace": 9}) == Options()
    assert [record.getMessage() for record in caplog.records] == [
        "unknown transport option 'confirm_publsh' is ignored; did you mean 'confirm_publish'?",
        "unknown transport option 'SessionGrace' is ignored; did you mean 'session_grace'?",
    ]


@pytest.mark.parametrize("name", ["priority_steps", "queue_order_strategy"])
def test_redis_priority_options_warn_about_reversed_order(
    name: str, caplog: pytest.LogCaptureFixture
) -> None:
    caplog.set_level("WARNING", "kombu_transport.options")
    for _ in range(2):
        parse({name: "priority"})
    (warning,) = caplog.records
    assert "reverse your task priorities" in warning.getMessage()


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
