"""Tests that a call with unencodable arguments fails alone, without affecting the session."""

import inspect
from collections.abc import Callable, Iterator
from typing import Any

import pytest

from broker.client import Asked, Client, Results
from broker.errors import InvalidArgument
from broker.protocol import Content
from tests.broker.client.loopback import Loopback
from tests.broker.client.session.support import nested

HUGE = 1 << 70


@pytest.fixture
def client() -> Iterator[Client]:
    with Loopback() as node:
        opened = Client(node.url, timeout=10.0)
        yield opened
        opened.close()


MISTAKES: dict[str, Callable[[Client, Any], Any]] = {
    "arguments: a key": lambda client, _: client.declare_queue("q", arguments={1: 2}),  # type: ignore[dict-item]
    "arguments: a list": lambda client, _: client.declare_queue("q", arguments=[1]),  # type: ignore[arg-type]
    "arguments: an object": lambda client, _: client.declare_queue("q", arguments={"x": object()}),
    "arguments: a number": lambda client, _: client.declare_queue("q", arguments={"x": HUGE}),
    "durable": lambda client, _: client.declare_queue("q", durable=None),  # type: ignore[arg-type]
    "queue: of a number": lambda client, _: client.declare_queue(7),  # type: ignore[arg-type]
    "queue: no text": lambda client, _: client.declare_queue("\ud800"),
    "if_unused": lambda client, _: client.delete_queue("q", if_unused=1),  # type: ignore[arg-type]
    "priority: of a consumer": lambda _, channel: channel.consume("q", priority="1"),
    "exclusive": lambda _, channel: channel.consume("q", exclusive=None),
    "prefetch": lambda _, channel: channel.set_prefetch(1.5),
    "priority": lambda client, _: client.publish(b"", "", "q", priority=7.5),  # type: ignore[arg-type]
    "mandatory": lambda client, _: client.publish(b"", "", "q", mandatory="yes"),  # type: ignore[arg-type]
    "routing_key": lambda client, _: client.publish(b"", "", "\ud800"),
    "options": lambda client, _: client.publish(b"", "", "q", options={"ttl_ms": HUGE}),
    "priority: true": lambda client, _: client.publish(b"", "", "q", priority=True),
    "priority: huge": lambda client, _: client.publish(b"", "", "q", priority=HUGE),
    "routing_key: bytes": lambda client, _: client.publish_nowait(b"", "", b"q"),  # type: ignore[arg-type]
    "exchange: a number": lambda client, _: client.publish_nowait(b"", 5, "q"),  # type: ignore[arg-type]
    "keys": lambda client, _: client.results.get_many(["a", "\ud800"]),
    "key: of a result": lambda client, _: client.results.put_nowait("\ud800", b""),
    "keys: watched": lambda client, _: client.results.watcher().add(["\ud800"]),
    "ids": lambda client, _: client.remove_messages("q", [1.5]),  # type: ignore[list-item]
    "task_ids: numbers": lambda client, _: client.revoke_tasks([5]),  # type: ignore[list-item]
    "task_ids: no list": lambda client, _: client.find_tasks("one-id"),
    "info": lambda client, _: client.describe_nowait({"a": HUGE}),
    "payload: an object": lambda client, _: client.publish(Content({}, {"h": object()}, b"")),
    "payload: a number": lambda client, _: client.publish(Content({}, {"h": HUGE}, b"")),
    "payload: deep": lambda client, _: client.publish_nowait(Content({}, {"h": nested()}, b"")),
    "priority: ahead": lambda client, _: client.publish_nowait(b"", "", "q", priority=7.5),  # type: ignore[arg-type]
}


@pytest.mark.parametrize("mistake", MISTAKES)
def test_invalid_argument_is_named_and_client_stays_usable(client: Client, mistake: str) -> None:
    client.declare_queue("q")
    channel = client.channel()
    with pytest.raises(InvalidArgument, match=mistake.partition(":")[0]):
        MISTAKES[mistake](client, channel)
    client.publish(b"still here", "", "q", mandatory=True)
    assert channel.get("q") is not None


def test_nowait_variant_has_same_parameters_but_different_return_type() -> None:
    waits, asks = inspect.signature(Results.put), inspect.signature(Results.put_nowait)
    assert list(asks.parameters)[:3] == ["self", "key", "value"]
    assert asks.parameters == waits.parameters
    assert (waits.return_annotation, asks.return_annotation) == (bool, Asked[bool])
