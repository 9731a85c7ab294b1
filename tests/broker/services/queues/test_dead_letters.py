"""Tests that dead-letter headers follow RabbitMQ's documented format."""

from typing import Any

import pytest
from msgspec.structs import replace

from broker.protocol import Content, decode_content, encode_content
from broker.services.queues.dead_letters import as_moved, dead_letter, is_cycling
from broker.wire.queues import Enqueue, Reason, Transfer


def died(queue: str, reason: Reason, at_ms: int = 1, *, count: int = 0) -> Transfer:
    """Return the transfer of a dead letter from `queue` after `count` deliveries."""
    return Transfer(1, 1, 1, 0, count, reason, "dlx", None, at_ms, name=queue)


WORK = died("work", Reason.REJECTED, 1_700_000_000_999)
RETRY = died("retry", Reason.EXPIRED, 1_700_000_005_000)


def payload(headers: dict[str, Any] | None = None, **properties: Any) -> bytes:
    return encode_content(Content(properties, headers or {}, b"body"))


def published(data: bytes, options: dict[str, Any] | None = None) -> Enqueue:
    return Enqueue(1, 1, 1, (1,), "tasks", "do.it", 0, options, data)


def after(*deaths: Transfer, headers: dict[str, Any] | None = None) -> Content:
    """Return the content of a message after dead-lettering it for each transfer in turn."""
    message = published(payload(headers))
    for death in deaths:
        message = dead_letter(message, death)
    return decode_content(message.payload)


def test_first_dead_lettering_sets_death_headers() -> None:
    content = after(WORK, headers={"id": "a task"})
    assert content.body == b"body"
    assert content.headers == {
        "id": "a task",
        "x-death": [
            {
                "count": 1,
                "reason": "rejected",
                "queue": "work",
                "time": 1_700_000_000,
                "exchange": "tasks",
                "routing-keys": ["do.it"],
            }
        ],
        "x-first-death-queue": "work",
        "x-first-death-reason": "rejected",
        "x-first-death-exchange": "tasks",
        "x-last-death-queue": "work",
        "x-last-death-reason": "rejected",
        "x-last-death-exchange": "tasks",
    }


def test_x_death_is_newest_first_with_one_entry_per_queue_and_reason() -> None:
    message = dead_letter(dead_letter(published(payload()), WORK), RETRY)
    later = replace(WORK, at_ms=1_800_000_000_000)
    last = dead_letter(replace(message, exchange="another"), later)
    headers = decode_content(last.payload).headers
    assert [(d["queue"], d["reason"], d["count"]) for d in headers["x-death"]] == [
        ("work", "rejected", 2),
        ("retry", "expired", 1),
    ]
    newest = headers["x-death"][0]
    # kept from the first occurrence
    assert (newest["time"], newest["exchange"]) == (1_700_000_000, "tasks")
    assert headers["x-first-death-queue"] == "work"
    assert headers["x-last-death-exchange"] == "another"
    assert len(after(WORK, replace(WORK, reason=Reason.EXPIRED)).headers["x-death"]) == 2


def test_dead_letter_drops_options_of_source_queue() -> None:
    options = {
        "ttl_ms": 1500,
        "dead_ttl_ms": 2,
        "not_before_ms": 9,
        "dedup_id": "x",
        "dedup_ms": 4,
        "key": 7,
    }
    letter = dead_letter(published(payload(expiration="1500"), options), RETRY)
    assert letter.options == {"key": 7, "died_in": ["retry"]}
    content = decode_content(letter.payload)
    assert "expiration" not in content.properties
    assert content.headers["x-death"][0]["original-expiration"] == "1500"
    assert dead_letter(published(payload(), {"ttl_ms": 3}), WORK).options is None


def test_opaque_payload_is_unchanged_and_x_death_goes_in_options() -> None:
    letter = dead_letter(published(b"just bytes", {"ttl_ms": 20}), WORK)
    assert letter.payload == b"just bytes"
    assert letter.options is not None
    assert [d["queue"] for d in letter.options["x-death"]] == ["work"]
    assert letter.options["x-death"][0]["original-expiration"] == "20"
    letter = dead_letter(letter, WORK)
    assert letter.options is not None
    assert [d["count"] for d in letter.options["x-death"]] == [2]
    assert "original-expiration" in letter.options["x-death"][0]


@pytest.mark.parametrize(
    "nonsense",
    [
        "text",
        3,
        {"queue": "work"},
        [7, None],
        [{"queue": "work", "reason": "rejected", "count": "many"}],
        [{"queue": "work", "reason": "rejected", "count": (1 << 64) - 1}],
        [{"queue": b"work", "reason": "rejected"}],
    ],
)
def test_malformed_x_death_header_is_tolerated(nonsense: object) -> None:
    headers = after(WORK, headers={"x-death": nonsense}).headers
    newest, *others = headers["x-death"]
    assert (newest["queue"], newest["count"]) == ("work", 1)
    assert others == (nonsense if isinstance(nonsense, list) else [])
    assert not is_cycling(published(b"", {"died_in": nonsense}), RETRY)


def test_moved_message_keeps_times_and_gets_no_death_headers() -> None:
    options = {"ttl_ms": 5, "not_before_ms": 6, "dedup_id": "x", "died_in": ["retry"]}
    kept = {"ttl_ms": 5, "not_before_ms": 6, "moved": True}
    assert as_moved(published(b"any", options)) == published(b"any", kept)
    assert as_moved(published(b"any")) == published(b"any", {"moved": True})
    assert "moved" not in dead_letter(as_moved(published(b"any")), RETRY).options


EXPIRED_AT_WORK = died("work", Reason.EXPIRED)
OVER = died("work", Reason.DELIVERY_LIMIT)
PUSHED_OUT = died("retry", Reason.MAXLEN)


@pytest.mark.parametrize(
    ("before", "death", "round_and_round"),
    [
        ([], RETRY, False),
        ([EXPIRED_AT_WORK], RETRY, False),
        ([RETRY], RETRY, True),
        ([RETRY, EXPIRED_AT_WORK], RETRY, True),
        ([PUSHED_OUT], RETRY, True),  # regardless of the earlier reason
        ([RETRY, WORK], RETRY, False),  # a consumer received it in between
        ([RETRY, OVER], RETRY, False),
        ([WORK, RETRY, EXPIRED_AT_WORK], RETRY, True),  # but not since it last left this queue
        ([WORK], WORK, False),  # a consumer rejects it each time
        ([RETRY, WORK] * 9, RETRY, False),
    ],
)
def test_dead_letter_cycle_is_detected_only_if_no_consumer_received_message(
    before: list[Transfer], death: Transfer, round_and_round: bool
) -> None:
    message = published(payload())
    for each in before:
        message = dead_letter(message, each)
    assert is_cycling(message, death) is round_and_round
    again = replace(death, count=1)
    assert not is_cycling(message, again), "a consumer received it in between"
    message = dead_letter(message, again)
    assert is_cycling(message, death) is (death.reason is Reason.EXPIRED)
