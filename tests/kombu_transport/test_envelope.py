"""Tests of the envelope options derived from Kombu's properties and Celery's headers."""

import time
import uuid
from datetime import UTC, datetime, timedelta, timezone
from typing import Any

import pytest
from amqp.exceptions import PreconditionFailed
from celery import Celery

from broker.protocol import task_key
from kombu_transport.envelope import envelope_options, envelope_priority

LEAD_MS = 5000
TASK = {"task": "add", "id": "1f0c"}


def options(
    headers: dict[str, Any], lead_ms: int = LEAD_MS, **properties: Any
) -> dict[str, Any] | None:
    return envelope_options(properties, headers, lead_ms)


def due(seconds: float, zone: timezone = UTC) -> str:
    return (datetime.now(zone) + timedelta(seconds=seconds)).isoformat()


def test_non_task_message_has_no_envelope_options() -> None:
    assert options({}) is None
    assert options({"h": 1}) is None
    assert options({"id": "1f0c", "eta": due(60)}) is None, "not Celery's"
    assert options({"task": "add", "eta": due(60)}) is None
    assert options({"task": "add", "id": 7}) is None


def test_task_key_is_derived_from_task_id() -> None:
    assert options(TASK) == {"key": task_key("1f0c")}
    assert options({**TASK, "eta": None, "retries": 0}) == {"key": task_key("1f0c")}
    id = uuid.uuid4()
    assert options({**TASK, "id": id}) == {"key": task_key(str(id))}


def held_s(seen: dict[str, Any] | None) -> float:
    assert seen is not None
    return float(seen["not_before_ms"] / 1000 - time.time())


@pytest.mark.parametrize("zone", [UTC, timezone(timedelta(hours=-7, minutes=-30))])
def test_task_is_scheduled_until_lead_time_before_eta(zone: timezone) -> None:
    assert held_s(options({**TASK, "eta": due(60, zone)})) == pytest.approx(55, abs=0.5)
    assert held_s(options({**TASK, "eta": due(60, zone)}, lead_ms=0)) == pytest.approx(60, abs=0.5)


def test_eta_with_z_suffix_is_utc() -> None:
    eta = due(60).replace("+00:00", "Z")
    assert held_s(options({**TASK, "eta": eta})) == pytest.approx(55, abs=0.5)


def test_countdown_is_scheduled_in_any_time_zone() -> None:
    for settings in ({}, {"timezone": "Asia/Kolkata", "enable_utc": False}):
        with Celery("tests", set_as_current=False, **settings) as app:
            message = app.amqp.as_task_v2("id", "name", countdown=90)
        assert held_s(options(message.headers)) == pytest.approx(85, abs=0.5)


@pytest.mark.parametrize(
    "eta",
    [
        *("0001-01-01T00:00:00+00:00", "9999", "tomorrow", "", "Z", 1e12, b"x", [], {}, True),
        # Callables, so that these times are computed when the test runs.
        *(lambda: due(4.9), lambda: due(-100), lambda: datetime.now().isoformat()),
        lambda: (datetime.now() + timedelta(days=2)).isoformat(),
    ],
)
def test_imminent_naive_or_invalid_eta_is_left_to_worker(eta: Any) -> None:
    eta = eta() if callable(eta) else eta
    assert options({**TASK, "eta": eta}) == {"key": task_key("1f0c")}


@pytest.mark.parametrize("eta", ["9999-12-31T23:59:59.999999+00:00", "9999-12-31T23:59:59-23:59"])
def test_maximum_eta_does_not_overflow(eta: str) -> None:
    seen = options({**TASK, "eta": eta})
    assert seen is not None
    assert time.time() * 1000 < seen["not_before_ms"] < 1 << 63


def test_expiration_becomes_ttl() -> None:
    assert options({}, expiration="1500") == {"ttl_ms": 1500}
    assert options(TASK, expiration=7) == {"ttl_ms": 7, "key": task_key("1f0c")}


def test_expiration_of_scheduled_task_is_measured_from_publish_time() -> None:
    seen = options({**TASK, "eta": due(60)}, expiration="70000")
    assert seen is not None
    assert seen["ttl_ms"] == pytest.approx(15_000, abs=500)
    seen = options({**TASK, "eta": due(60)}, expiration="20000")
    assert seen is not None and seen["ttl_ms"] == 0


@pytest.mark.parametrize("wrong", ["soon", "-1", "", [1]])
def test_invalid_expiration_is_rejected(wrong: Any) -> None:
    with pytest.raises(PreconditionFailed, match="expiration"):
        options({}, expiration=wrong)


def test_celery_expires_becomes_dead_letter_ttl() -> None:
    with Celery("tests", set_as_current=False) as app:
        message = app.amqp.as_task_v2("1f0c", "add", expires=60)
    assert options(message.headers, expiration="60000") == {
        "dead_ttl_ms": 60_000,
        "key": task_key("1f0c"),
    }
    held = options({**message.headers, "eta": due(30)}, expiration="60000")
    assert held is not None
    assert held["dead_ttl_ms"] == pytest.approx(35_000, abs=500)


def test_task_key_is_marked_as_awaited_for_group_member() -> None:
    seen = options({**TASK, "group": "9a"})
    assert seen == {"key": task_key("1f0c", awaited=True)}
    assert seen != options({**TASK, "group": None}) == {"key": task_key("1f0c")}


def test_deduplication_headers_become_envelope_options() -> None:
    assert options({"x-deduplication-id": "a"}) == {"dedup_id": "a"}
    assert options({"x-deduplication-id": "a", "x-deduplication-window": 0}) == {
        "dedup_id": "a",
        "dedup_ms": 0,
    }
    assert options({"x-deduplication-window": 5, "x-deduplication-id": None}) is None
    assert options({**TASK, "retries": 0, "x-deduplication-id": "a"}) == {
        "key": task_key("1f0c"),
        "dedup_id": "a",
    }


def test_retry_ignores_deduplication_id() -> None:
    """Celery sends a retry with the headers of the first attempt."""
    headers = {**TASK, "retries": 1, "x-deduplication-id": "a"}
    assert options(headers) == {"key": task_key("1f0c")}


@pytest.mark.parametrize(
    ("header", "wrong"),
    [
        *(("x-deduplication-id", wrong) for wrong in (7, b"a", "", True, ["a"])),
        *(("x-deduplication-window", wrong) for wrong in ("60", 1.5, -1, True, [])),
    ],
)
def test_invalid_deduplication_header_is_rejected(header: str, wrong: Any) -> None:
    headers = {"x-deduplication-id": "a", header: wrong}
    with pytest.raises(PreconditionFailed, match=header) as caught:
        options(headers)
    assert caught.value.code == 406


@pytest.mark.parametrize(("given", "sent"), [(None, 0), (0, 0), (9, 9), (10, 9), (255, 9), (-1, 0)])
def test_priority_is_clamped_to_supported_range(given: int | None, sent: int) -> None:
    assert envelope_priority({"priority": given}) == sent


@pytest.mark.parametrize(("given", "sent"), [("5", 5), (5.0, 5), (2.5, 2), (True, 1), ("20", 9)])
def test_priority_is_converted_as_for_redis(given, sent):
    assert envelope_priority({"priority": given}) == sent
