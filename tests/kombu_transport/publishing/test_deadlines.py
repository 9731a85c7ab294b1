"""Tests which deadline and grace period the application's settings select."""

from math import inf

import pytest
from celery import Celery

from kombu_transport.config.options import parse
from kombu_transport.publishing.deadlines import call_deadline


def deadline(options, transport, *, is_background=False):
    app = Celery(set_as_current=False)
    return call_deadline(app, options, parse(transport), is_background=is_background)


@pytest.mark.parametrize(
    ("options", "transport", "seconds", "fails_fast"),
    [
        ({}, {}, 15, True),
        ({}, {"publish_timeout": 2}, 2, True),
        ({}, {"publish_timeout": 90}, 90, True),
        ({}, {"request_timeout": 60}, 60, True),
        ({"retry": False}, {}, 10, True),
        ({"retry": False, "timeout": 2}, {"publish_timeout": 90}, 2, True),
        ({"retry_policy": {"max_retries": 0}}, {"request_timeout": 1}, 1, True),
        ({"retry_policy": {"max_retries": 5}}, {}, 15, True),
        ({"retry_policy": {"interval_start": 30, "interval_step": 0}}, {}, 106, False),
        ({"retry_policy": {"max_retries": None}}, {"publish_timeout": 2}, inf, False),
    ],
)
def test_deadline_follows_explicit_settings(options, transport, seconds, fails_fast):
    assert deadline(options, transport)[:3] == (seconds, fails_fast, False)


def test_task_keeps_waiting_unless_its_call_sets_a_limit():
    assert deadline({}, {"publish_timeout": 2}, is_background=True).only_if_stopping
    assert deadline({"retry": False}, {}, is_background=True)[:3] == (10, False, False)


@pytest.mark.parametrize(
    ("options", "seconds"),
    [
        ({}, 75),
        ({"session_grace": 5}, 5),
        ({"reconnect_timeout": 20}, 20),
        ({"reconnect_timeout": 600}, 75),
        ({"session_grace": 5, "silence_grace": 300}, 300),
    ],
)
def test_silence_grace_respects_explicit_options(options, seconds):
    assert parse(options).silence_grace == seconds
