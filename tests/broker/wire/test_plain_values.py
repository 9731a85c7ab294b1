"""Tests for application value conversion, task JSON and the redaction of error messages."""

import json
import math
from typing import Any

import pytest

from broker.protocol import Content
from broker.tasks.model.task_json import UNREADABLE, decode_task_json, encode_task_json
from broker.tasks.repair.retry_message import build_retry_message
from broker.text.redaction import redact
from broker.wire.plain_values import plain
from tests.support.subclassed_values import VARIANTS, Variant


@pytest.mark.parametrize("variant", VARIANTS)
@pytest.mark.parametrize("value", ["a", 7, 1.5, b"x"])
def test_plain_returns_exact_builtin_type(variant: Variant, value: object) -> None:
    converted = plain(variant(value))
    assert (type(converted), converted) == (type(value), value)


def test_plain_keeps_booleans() -> None:
    assert plain(True) is True


def test_task_json_escapes_surrogates_unless_exact_option_is_set() -> None:
    value = {"caf\udce9": ["\ud83d", "\U0001f355", math.inf]}
    data = json.dumps(value)
    assert decode_task_json(data, dict) == {"caf\\udce9": ["\\ud83d", "\U0001f355", math.inf]}
    assert decode_task_json(data, dict, exact=True) == value
    assert json.loads(encode_task_json(value).decode()) == value


@pytest.mark.parametrize("data", [b"\x80\x04K\x01.", b"{", b"[]", b"[NaN]", b"[" * 100_000])
def test_task_json_rejects_malformed_data_and_wrong_types(data: bytes) -> None:
    with pytest.raises(UNREADABLE):
        decode_task_json(data, dict)


def test_rerun_is_detached_from_chord_even_if_body_contains_surrogate() -> None:
    def body(chord: Any, options: dict[str, Any]) -> list[Any]:
        return [["caf\udce9", math.inf], {}, {"chord": chord, "chain": [{"options": options}]}]

    old = body({"task": "sum"}, {"chord": {"task": "sum"}, "group_id": "g", "queue": "q"})
    content = Content({"content_type": "application/json"}, {"id": "a"}, json.dumps(old).encode())
    assert json.loads(build_retry_message(content, "b").body) == body(
        None,
        {
            "queue": "q",
            "headers": {"raftmq_repairs_part": ["g", None], "raftmq_leads_to": [None, "g"]},
        },
    )


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ("cannot reach postgres://app:hunter2@db/shop", "cannot reach postgres://app:***@db/shop"),
        ("redis://:p@ss/w:rd@cache:6379/0 is down", "redis://:***@cache:6379/0 is down"),
        ("amqp://a:1234@x;amqp://b:pw@y", "amqp://a:***@x;amqp://b:***@y"),
        ("postgres://u:1234#ab@h/d", "postgres://u:***@h/d"),
        ("smtp://me@mail.test:pw@relay", "smtp://me@mail.test:***@relay"),
        ("/back#access_token=a&state=1", "/back#access_token=***&state=1"),
        ("/map?key=abc&sv=1&sig=a%2Fb", "/map?key=***&sv=1&sig=***"),
        ("/f?X-Amz-Credential=a&X-Amz-Signature=b", "/f?X-Amz-Credential=***&X-Amz-Signature=***"),
        ("/f?access_key=a&subscription-key=b", "/f?access_key=***&subscription-key=***"),
        ("git+https://TOKEN@host:8443/a@v1", "git+https://***@host:8443/a@v1"),
        ("https://TOKEN:@a https://TOKEN:x-oauth-basic@b", "https://***@a https://***@b"),
        ("['https://TOKEN@a','b:c@d']", "['https://***@a','b:***@d']"),
        ("https://me@mail.test:pw@host", "https://me@mail.test:***@host"),
        ("url: /pay?id=7&api_key=abc&n=1", "url: /pay?id=7&api_key=***&n=1"),
        ("'db://host/shop?password=abc'", "'db://host/shop?password=***'"),
        ("Can't retry pay[1] args:(['x'],) kwargs:{'a': [1]}", "Can't retry pay[1]"),
        ("E: Can't retry pay[1] args:(a\nb,) kwargs:{}\n\nNext", "E: Can't retry pay[1]\n\nNext"),
    ],
)
def test_redact_removes_secrets(text: str, expected: str) -> None:
    assert redact(text) == expected


@pytest.mark.parametrize(
    "text",
    [
        "https://host:8443/@name",
        "https://host/a:b@c",
        "https://host?to=a@b&sort_key=id&monkey=1&design=2",
        '["https://host","a@b"]',
        "ssh://git@host:22/repo",
        "http://[::1]:80/@name",
        "http://host:80 rejected me@mail.test",
    ],
)
def test_redact_keeps_urls_without_password(text: str) -> None:
    assert redact(text) == text
