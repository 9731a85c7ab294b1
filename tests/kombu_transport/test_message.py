"""Tests of the conversion of messages to and from Kombu's format."""

import pickle
from datetime import UTC, date, datetime, time, timedelta, timezone
from decimal import Decimal
from typing import Any
from uuid import UUID

import pytest
from hypothesis import given
from hypothesis import strategies as st
from kombu import Exchange
from kombu import Queue as KombuQueue
from kombu.compression import compress
from kombu.exceptions import EncodeError

from broker.protocol import Content, decode_content, encode_content
from kombu_transport.envelope import envelope_priority
from kombu_transport.message import encode_message, to_content
from tests.broker.client.session.support import nested
from tests.kombu_transport.messages import delivered, round_trip


def test_body_keeps_str_or_bytes_type() -> None:
    assert round_trip("tüt", content_encoding="utf-8").body == "tüt"
    assert round_trip(b"\xff\x00", content_encoding="binary").body == b"\xff\x00"
    assert round_trip("a bare string").body == "a bare string"


def test_non_utf8_body_is_decoded_with_content_encoding() -> None:
    message = round_trip("tüt", content_encoding="latin-1", content_type="text/plain")
    assert message.body == "tüt".encode("latin-1")
    assert message.decode() == "tüt"


def test_invalid_utf8_body_stays_bytes() -> None:
    assert round_trip(b"\xff", content_encoding="utf-8").body == b"\xff"


def test_compressed_body_is_decompressed_to_str() -> None:
    body, method = compress('{"a": 1}', "zlib")
    message = round_trip(
        body,
        {"compression": method},
        content_type="application/json",
        content_encoding="utf-8",
    )
    assert (message.body, message.decode()) == ('{"a": 1}', {"a": 1})


def test_decompression_failure_is_recorded_on_message() -> None:
    message = round_trip(
        b"rubbish", {"compression": "application/x-gzip"}, content_encoding="utf-8"
    )
    assert len(message.errors) == 1
    with pytest.raises(Exception, match=r"zlib|decompress|incorrect"):
        message._reraise_error()
    assert not round_trip("fine").errors


PLAIN = st.recursive(
    st.none() | st.booleans() | st.integers(-(2**63), 2**63) | st.floats(allow_nan=False)
    | st.text() | st.binary(),
    lambda inner: st.lists(inner, max_size=3) | st.dictionaries(st.text(), inner, max_size=3),
    max_leaves=8,
)  # fmt: skip


TAKEN = ("priority", "expiration", "content_encoding", "content_type", "compression")


@pytest.mark.slow
@given(st.dictionaries(st.text(), PLAIN), st.dictionaries(st.text(max_size=5), PLAIN))
def test_headers_and_properties_keep_their_types(
    headers: dict[str, Any], properties: dict[str, Any]
) -> None:
    for ours in ("body", "headers", *TAKEN):
        headers.pop(ours, None)
        properties.pop(ours, None)
    message = round_trip(b"body", headers, **properties)
    assert message.headers == headers
    assert message.properties == {**properties, "priority": 0}
    # Celery's prefork pool sends them to its children.
    assert pickle.loads(pickle.dumps(message.headers)) == headers


def test_caller_properties_are_not_mutated() -> None:
    mine = {"correlation_id": "1"}
    content = to_content("x", 3, "text/plain", "utf-8", None, mine)
    assert mine == {"correlation_id": "1"}
    assert content.properties == {
        "correlation_id": "1",
        "content_type": "text/plain",
        "content_encoding": "utf-8",
        "priority": 3,
    }
    assert content.headers == {}


def test_encode_message_extracts_priority_and_options() -> None:
    content = to_content("x", 12, None, None, None, {"expiration": "1500"})
    priority, options, payload = encode_message(content)
    assert (priority, options) == (9, {"ttl_ms": 1500})
    assert decode_content(payload).properties["expiration"] == "1500"
    assert encode_message("x")[:2] == (0, None)


def test_reply_to_queue_name_is_resolved_at_publish() -> None:
    queue = KombuQueue("", Exchange(""))
    content = to_content("x", 0, None, None, None, {"reply_to": queue})
    queue.name = "amq.gen-1"
    assert delivered(encode_message(content)[2]).properties["reply_to"] == "amq.gen-1"


def test_all_custom_properties_are_dropped_if_one_is_unserializable() -> None:
    message = round_trip("x", signal=object(), mine="lost too", correlation_id="c")
    assert message.properties == {
        "content_encoding": "utf-8",
        "priority": 0,
        "correlation_id": "c",
    }
    assert round_trip("x", mine="kept").properties["mine"] == "kept"


def test_unserializable_header_or_property_raises_type_error() -> None:
    with pytest.raises(TypeError):
        round_trip("x", {"header": object()})
    with pytest.raises(TypeError):
        round_trip("x", correlation_id=object())


def test_non_kombu_payload_is_delivered_as_raw_bytes() -> None:
    message = delivered(b"\xc1 raw")
    assert (message.body, message.headers) == (b"\xc1 raw", {})
    assert message.content_type == "application/octet-stream"
    assert message.decode() == b"\xc1 raw"


@pytest.mark.parametrize("properties", [{"content_encoding": []}, {"content_encoding": {}}])
def test_invalid_properties_do_not_crash_consumer(properties: dict[str, Any]) -> None:
    message = delivered(encode_content(Content(properties, {}, b"raw")))
    assert message.body == b"raw"


class RecordingChannel:
    """A fake channel that records acknowledgements and rejections."""

    no_ack_consumers = frozenset({"silent"})
    connection = None

    def __init__(self) -> None:
        self.said: list[tuple[Any, ...]] = []

    def basic_ack(self, tag: int, multiple: bool = False) -> None:
        self.said.append(("ack", tag))

    def basic_reject(self, tag: int, requeue: bool = False) -> None:
        self.said.append(("requeue" if requeue else "reject", tag))


def test_message_can_be_acknowledged_only_once() -> None:
    channel = RecordingChannel()
    message = delivered(b"x", channel, {"consumer_tag": "c"})
    message.ack()
    for again in (message.ack, message.reject, message.requeue):
        with pytest.raises(message.MessageStateError):
            again()
    assert channel.said == [("ack", 1)]


def test_ack_is_not_sent_for_no_ack_consumer() -> None:
    channel = RecordingChannel()
    delivered(b"x", channel, {"consumer_tag": "silent"}).ack()
    assert channel.said == []


@pytest.mark.parametrize(
    ("headers", "properties", "name"),
    [
        ({1: 2}, {}, "headers: the name 1 is not a string"),
        ({"fine": 1, "own": object()}, {}, "header 'own' cannot be serialized"),
        ({}, {"correlation_id": object()}, "property 'correlation_id' cannot be serialized"),
        (
            {"fine": [1], "deep": nested()},
            {},
            "header 'deep' cannot be serialized: .*(recursion|nested)",
        ),
        ({}, {"app_id": nested()}, "property 'app_id' cannot be serialized: .*(recursion|nested)"),
        ({"large": 10**5000}, {}, "header 'large' cannot be serialized"),
        ({}, {"app_id": "\ud800"}, "property 'app_id' cannot be serialized"),
    ],
)
def test_encode_error_names_offending_header_or_property(
    headers: dict[Any, Any], properties: dict[str, Any], name: str
) -> None:
    for kind in (EncodeError, TypeError):  # Kombu's error for a body, and Python's usual error
        with pytest.raises(kind, match=name):
            round_trip("x", headers, **properties)


@pytest.mark.parametrize(
    ("sent", "comes"),
    [
        (Decimal("1.10"), "1.10"),
        (datetime(2026, 3, 29, 2, 30), "2026-03-29T02:30:00"),
        (date(2026, 3, 29), "2026-03-29"),
        (time(2, 30), "02:30:00"),
        (timedelta(days=1, seconds=5), "P1DT5S"),
        (UUID(int=7), str(UUID(int=7))),
        ((1, 2), [1, 2]),
        (bytearray(b"x"), b"x"),
        (
            datetime(2026, 3, 29, 2, tzinfo=timezone(timedelta(hours=2))),
            datetime(2026, 3, 29, 0, tzinfo=UTC),
        ),
        *[(same, same) for same in (1.5, 1 << 63, -1 << 63, None, True, b"x", {"a": [1]})],
    ],
)
def test_property_values_are_converted_as_documented(sent: Any, comes: Any) -> None:
    got = round_trip("x", {}, timestamp=sent).properties["timestamp"]
    assert (got, type(got)) == (comes, type(comes))


def test_header_name_may_be_str_subclass() -> None:
    class Word(str):
        __slots__ = ()

    assert round_trip("x", {Word("own"): 1}).headers == {"own": 1}


@pytest.mark.parametrize("priority", ["high", [1], float("inf")])
def test_non_numeric_priority_counts_as_zero_with_one_warning(priority: Any, caplog) -> None:
    assert [envelope_priority({"priority": priority}) for _ in range(2)] == [0, 0]
    assert caplog.messages == [f"priority {priority!r} is not an integer, so it counts as 0"]
