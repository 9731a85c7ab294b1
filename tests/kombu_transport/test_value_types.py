"""Tests that enum members, subclasses and lone surrogates are handled like plain values."""

import uuid
from collections.abc import Callable, Iterator
from typing import Any

import pytest
from django.utils.functional import lazy
from kombu import Connection, Queue

from broker.client import Client
from broker.client.cache.calls import compute_lock_arguments
from broker.protocol import decode_content
from broker.wire.placement import cache_shard
from kombu_transport.errors import Unsendable
from kombu_transport.message import encode_message, to_content
from tests.support.cluster import Cluster
from tests.support.subclassed_values import VARIANTS, Variant

variants = pytest.mark.parametrize("variant", VARIANTS)

HEADERS = {
    "task": "pay",
    "id": "1f0c",
    "group": "g",
    "eta": "2999-01-01T00:00:00+00:00",
    "retries": 0,
    "x-key": "acme",
    "x-deduplication-id": "once",
    "x-deduplication-window": 5000,
    "ratio": 0.5,
    "digest": b"\xff",
}
PROPERTIES = {"priority": 7, "expiration": "60000", "correlation_id": "c", "custom": "kept"}


def encoded(headers: dict[str, Any], **properties: Any) -> tuple[int, Any, bytes]:
    return encode_message(to_content(b"", None, None, None, headers, properties))


@variants
@pytest.mark.parametrize("name", [*HEADERS, *PROPERTIES])
def test_enum_or_subclass_value_is_encoded_like_plain_value(variant: Variant, name: str) -> None:
    headers, properties = (
        {key: variant(value) if key == name else value for key, value in table.items()}
        for table in (HEADERS, PROPERTIES)
    )
    assert encoded(headers, **properties) == encoded(HEADERS, **PROPERTIES)


def test_uuid_is_accepted_as_deduplication_id() -> None:
    id = uuid.uuid4()
    assert encoded({"x-deduplication-id": id})[1] == {"dedup_id": str(id)}


def test_headers_accept_lazy_strings_and_json_protocol() -> None:
    class Money:
        def __json__(self) -> dict[str, int]:
            return {"cents": 5}

    payload = encoded({"title": [lazy(lambda: "Invoice", str)()], "sum": Money()})[2]
    assert decode_content(payload).headers == {"title": ["Invoice"], "sum": {"cents": 5}}


def test_surrogates_in_headers_arrive_unchanged(connection: Connection, queue: Queue) -> None:
    odd = "caf\udce9 \\udce9 \\"
    headers = {"x-key": odd, "x-deduplication-id": odd, "files": {odd: [odd]}, "other": "\\udce9"}
    producer = connection.Producer()
    for _ in range(2):
        producer.publish({}, routing_key=queue.name, headers={**headers, "argsrepr": "\ud83d"})
    assert queue.get(no_ack=True).headers == {**headers, "argsrepr": "\\ud83d"}
    assert queue.get(no_ack=True) is None, "the second message is a duplicate"


@pytest.mark.parametrize("name", ["id", "task"])
def test_surrogate_in_task_identifier_is_rejected(name: str) -> None:
    with pytest.raises(Unsendable, match=f"header '{name}'"):
        encoded({**HEADERS, name: "caf\udce9"})


def test_surrogate_in_text_body_is_rejected() -> None:
    with pytest.raises(Unsendable, match="the body"):
        encode_message("caf\udce9")


@pytest.fixture(scope="module")
def client(single: Cluster) -> Iterator[Client]:
    with Client(single.url) as client:
        yield client


@variants
def test_kombu_accepts_enum_and_subclass_values(
    connect: Callable[..., Connection], variant: Variant
) -> None:
    v, name = variant, uuid.uuid4().hex
    connection = connect(connection_name=v("shop"), publish_window=v(10), request_timeout=v(20.0))
    channel, received = connection.default_channel, []
    channel.exchange_declare(v(name), v("topic"))
    channel.queue_declare(v(name), arguments={v("x-max-length"): v(5)})
    channel.queue_bind(v(name), v(name), v("a.*"))
    channel.basic_qos(0, v(3))
    channel.basic_consume(
        v(name), v("tag"), callback=received.append, arguments={"x-priority": v(2)}
    )
    channel.basic_publish("body", v(name), v("a.b"))
    connection.drain_events(timeout=20)
    assert [(each.body, each.delivery_info["exchange"]) for each in received] == [("body", name)]


@variants
def test_client_queue_methods_accept_enum_and_subclass_values(
    client: Client, variant: Variant
) -> None:
    v, name = variant, uuid.uuid4().hex
    client.declare_queue(v(name))
    client.set_policy(v(name), v(name), {v("max-length"): v(5)})
    client.set_key(v(name), v("acme"), weight=v(3))
    client.publish(v(b"data"), v(""), v(name), priority=v(4), options={v("dedup_id"): v("once")})
    assert client.queue_keys(v(name), key=v("acme")).keys[0].weight == 3
    assert client.channel().get(name, True).payload == b"data"


@variants
def test_results_caches_and_locks_accept_enum_and_subclass_values(
    client: Client, variant: Variant
) -> None:
    v, name = variant, uuid.uuid4().hex
    client.results.put(v(name), v(b"result"), ttl=v(60))
    assert client.results.get(name) == b"result"
    for serializer in ("msgpack", "json"):
        client.cache(v(name + serializer), serializer=v(serializer)).put(v("k"), ["a", None])
        assert client.cache(name + serializer, serializer=serializer).get("k") == ["a", None]
    assert compute_lock_arguments(v(name), v("k")) == compute_lock_arguments(name, "k")
    assert cache_shard("/", v("prices"), v("k"), 1000) == cache_shard("/", "prices", "k", 1000)
    with client.lock(v(name), domain=v("shop"), ttl=v(30), note=v("note")):
        assert client.locks.show(name, domain="shop").name == name
