"""OpenTelemetry spans for publishing and processing messages.

The "publish" span is a child of the application's current span and lasts until the message is
confirmed. The `traceparent` header connects it to the "process" span, which covers the consumer's
callback.

A message that already has a trace context keeps it, and the publish span links to that context.

Tracing is enabled only if the application has imported the OpenTelemetry API. Libraries such as
redis-py import it too, so until a tracer provider is set, messages are traced only to propagate an
existing context.

Celery events and remote control messages are not traced because of their volume: each worker sends
a heartbeat every two seconds, and every other worker receives it.
"""

import importlib
import sys
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import cache, lru_cache
from typing import Any, Final

import msgspec

from broker.client import Client
from broker.protocol import Content
from broker.wire.plain_values import plain
from kombu_transport.channel import Channel
from kombu_transport.message import Message
from kombu_transport.publishing.task_call import Encoded

API: Final = "opentelemetry.trace"

_TYPES: Final = {"publish": "send", "process": "process"}
"""Operation type for each operation name used in spans."""


def is_internal_exchange(exchange: str) -> bool:
    """Return whether an exchange carries Celery events (`celeryev`) or remote control messages."""
    return exchange == "celeryev" or exchange.endswith(".pidbox")


def channel_class() -> type[Channel]:
    """Return the channel class to use: a traced one if OpenTelemetry has been imported."""
    return _traced_channel_class() if API in sys.modules else Channel


@lru_cache(maxsize=64)
def _server_attributes(node: str) -> dict[str, str | int]:
    host, _, port = node.rpartition(":")
    address = {"server.address": host.strip("[]")}
    return {**address, "server.port": int(port)} if port.isdecimal() else {**address}


def _message_attributes(message: object) -> dict[str, str]:
    """Return the message id attribute, from the `message_id` property or the Celery task id."""
    if not isinstance(message, Content | Message):
        return {}
    task_id = message.headers.get("id") if "task" in message.headers else None
    id = message.properties.get("message_id") or task_id
    return {} if id is None else {"messaging.message.id": str(plain(id))}


def _error_type(error: Exception) -> str:
    kind = type(error)
    return f"{kind.__module__}.{kind.__qualname__}".removeprefix("builtins.")


@cache
def _traced_channel_class() -> type[Channel]:
    # Imported dynamically because OpenTelemetry is not a dependency.
    names = (API, "opentelemetry.propagate", "opentelemetry.context")
    trace, propagate, contexts = map(importlib.import_module, names)
    tracer = trace.get_tracer("raftmq")

    def has_provider() -> bool:
        return not isinstance(trace.get_tracer_provider(), trace.ProxyTracerProvider)

    def has_context(headers: dict[str, Any]) -> bool:
        return not headers.keys().isdisjoint(propagate.get_global_textmap().fields)

    @contextmanager
    def span(
        operation: str, place: str, client: Client, message: object, **options: Any
    ) -> Iterator[None]:
        attributes = {
            "messaging.system": "raftmq",
            "messaging.destination.name": place,
            "messaging.operation.name": operation,
            "messaging.operation.type": _TYPES[operation],
            **_server_attributes(client.node_address or client.address.nodes[0]),
        }
        name = f"{operation} {place}"
        with tracer.start_as_current_span(name, attributes=attributes, **options) as current:
            if current.is_recording():  # samplers need only the attributes above
                current.set_attributes(_message_attributes(message))
            try:
                yield
            except Exception as error:
                current.set_attribute("error.type", _error_type(error))
                raise

    def context_in(headers: dict[str, Any]) -> Any:
        # Propagators raise an exception on non-string values.
        strings = {name: value for name, value in headers.items() if isinstance(value, str)}
        return propagate.extract(strings)

    class TracedChannel(Channel):
        """A channel that creates a span for each publish and each delivery."""

        def basic_publish(
            self,
            message: Content | Encoded | str | bytes,
            exchange: str = "",
            routing_key: str = "",
            *args: Any,
            **options: Any,
        ) -> None:
            is_exempt = is_internal_exchange(exchange) or isinstance(message, Encoded)
            if is_exempt or not (has_provider() or contexts.get_current()):
                super().basic_publish(message, exchange, routing_key, *args, **options)
                return
            given = message.headers if isinstance(message, Content) else {}
            creator = trace.get_current_span(context_in(given)).get_span_context()
            # By OpenTelemetry convention, only the span whose context is in the message is the
            # producer.
            kind = trace.SpanKind.CLIENT if creator.is_valid else trace.SpanKind.PRODUCER
            links = [trace.Link(creator)] if creator.is_valid else []
            place = plain(exchange or routing_key)
            with span("publish", place, self._broker, message, kind=kind, links=links):
                if isinstance(message, Content) and not creator.is_valid:
                    headers = dict(given)
                    propagate.inject(headers)
                    message = msgspec.structs.replace(message, headers=headers)
                super().basic_publish(message, exchange, routing_key, *args, **options)

        def _receiver(
            self, consumer_tag: str, no_ack: bool, callback: Callable[[Message], Any]
        ) -> Callable[[Any], None]:
            def process(message: Message) -> None:
                info, headers = message.delivery_info, message.headers or {}
                if is_internal_exchange(info["exchange"]) or not (
                    has_provider() or has_context(headers)
                ):
                    callback(message)
                    return
                context = context_in(headers)
                place = info["exchange"] or info["routing_key"]
                kind = trace.SpanKind.CONSUMER
                with span("process", place, self._broker, message, kind=kind, context=context):
                    callback(message)

            return super()._receiver(consumer_tag, no_ack, process)

    return TracedChannel
