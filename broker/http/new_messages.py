"""Request types and helpers for publishing messages over HTTP."""

from base64 import b64decode
from collections.abc import Callable
from time import time
from typing import Annotated, Any, Final

import msgspec
from msgspec import Meta

from broker.actions.fields import Name, Priority, Seconds
from broker.client import Content
from broker.client.aio import ASYNC_WAITS
from broker.client.queues.calls import check_publish
from broker.client.session.calls import Call
from broker.client.session.checks import check_message, check_sendable
from broker.errors import (
    DeadlineExceeded,
)
from broker.http.client_pool import UserClient
from broker.http.responses import BadRequest
from broker.protocol import AnyOperation, encode_content

_BASE64: Final = r"^([A-Za-z0-9+/]{4})*([A-Za-z0-9+/]{2}==|[A-Za-z0-9+/]{3}=)?$"
Base64 = Annotated[str, Meta(extra_json_schema={"pattern": _BASE64})]
"""The decoder validates it, because matching megabytes against the pattern would stall the node."""

ONE_BODY: Final = "Send at most one of body and base64."


class NewMessage(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """A message to publish."""

    body: str = ""
    base64: Base64 | None = None  #: replaces `body` for binary data
    content_type: str = "text/plain"
    headers: dict[str, Any] = {}
    properties: dict[str, Any] = {}  #: AMQP properties, such as correlation_id and reply_to
    priority: Priority = 0  #: 9 is the highest
    delay: Seconds = 0.0  #: seconds until the message becomes available for delivery
    ttl: Seconds | None = None  #: seconds until the message expires from its queue
    deduplication_id: Name = ""  #: the queue drops duplicates with the same ID


class RoutedMessage(NewMessage, frozen=True, forbid_unknown_fields=True):
    """A message to publish to an exchange."""

    routing_key: Name = ""


async def call_operation(
    client: UserClient, build: Callable[[int], AnyOperation], timeout: float | None = None
) -> Any:
    """Send an operation and await its result. The async equivalent of `Client.call`."""
    check_sendable(build(0))
    io = await ASYNC_WAITS.io_thread(client, timeout)
    call = Call()
    io.submit(io.core.request, call, build)
    return await await_result(client, call, timeout)


async def publish_mandatory(
    client: UserClient,
    content: Content,
    exchange: str,
    routing_key: str,
    priority: int,
    options: Any,
) -> None:
    """Publish a mandatory message, raising `NoRoute` if it is not routed to any queue."""
    payload = encode_content(content)
    io = await ASYNC_WAITS.io_thread(client, None)
    check_publish(io, exchange, routing_key, payload)
    check_message(True, priority, options)
    call = Call()
    io.submit(io.core.publish, call, exchange, routing_key, True, priority, options, payload)
    await await_result(client, call, None)


async def await_result(client: UserClient, call: Call, timeout: float | None) -> Any:
    io = client.io_thread(0)
    try:
        return await ASYNC_WAITS.answer(io, call, client.timeout if timeout is None else timeout)
    except DeadlineExceeded:
        if not call.done:
            io.submit(io.core.withdraw, call)
        raise


async def publish_message(
    client: UserClient, body: NewMessage, exchange: str, routing_key: str
) -> None:
    await publish_mandatory(
        client, _content(body), exchange, routing_key, body.priority, publish_options(body) or None
    )


def publish_options(body: NewMessage) -> dict[str, Any]:
    """Convert a request body to the options of a `Publish` operation."""
    options: dict[str, Any] = {}
    if body.delay:
        options["not_before_ms"] = int((time() + body.delay) * 1000)
    if body.ttl is not None:
        options["ttl_ms"] = int(body.ttl * 1000)
    if body.deduplication_id:
        options["dedup_id"] = body.deduplication_id
    return options


def _content(body: NewMessage) -> Content:
    if body.body and body.base64 is not None:
        raise BadRequest("body, base64: send only one of them")
    properties = {
        "delivery_mode": 2,
        **body.properties,
        "content_type": body.content_type,
        "content_encoding": "utf-8" if body.base64 is None else "binary",
        "priority": body.priority,
    }
    try:
        payload = (
            body.body.encode() if body.base64 is None else b64decode(body.base64, validate=True)
        )
    except ValueError as fault:
        raise BadRequest(f"base64: {fault}") from fault
    return Content(properties, body.headers, payload)
