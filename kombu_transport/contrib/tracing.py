"""Creates OpenTelemetry spans for publishes and deliveries.

    the program's span -> publish, until the confirm --header traceparent--> process: the callback

A message that already has a trace context keeps it, and the publish span links to that context.

This happens only in programs that have imported OpenTelemetry's API. Libraries such as redis-py do
that too, so until a tracer provider is set, a message is traced only to pass on its context.

Events and remote control of Celery's workers have no spans, because there would be too many: each
worker sends a heartbeat every two seconds, and all other workers receive it.
"""

from __future__ import annotations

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

API: Final = "opentelemetry.trace"

_TYPES: Final = {"publish": "send", "process": "process"}
"""Name of an operation in spans -> its type."""


def is_of_workers(exchange: str) -> bool:
    """Whether an exchange is for messages between Celery's workers: `celeryev`, or a `pidbox`."""
    return exchange == "celeryev" or exchange.endswith(".pidbox")


def channel_class() -> type[Channel]:
    """Return the class of channels for this program."""
    return _traced() if API in sys.modules else Channel


@lru_cache(maxsize=64)
def _server_attributes(node: str) -> dict[str, str | int]:
    host, _, port = node.rpartition(":")
    address = {"server.address": host.strip("[]")}
    return {**address, "server.port": int(port)} if port.isdecimal() else {**address}


def _message_attributes(message: object) -> dict[str, str]:
    """Return the id of a message: its property `message_id`, or else the id of its Celery task."""
    if not isinstance(message, Content | Message):
        return {}
    task_id = message.headers.get("id") if "task" in message.headers else None
    id = message.properties.get("message_id") or task_id
    return {} if id is None else {"messaging.message.id": str(plain(id))}


def _error_type(error: Exception) -> str:
    kind = type(error)
    return f"{kind.__module__}.{kind.__qualname__}".removeprefix("builtins.")


@cache
def _traced() -> type[Channel]:
    # Imported by name, because the package is not a dependency.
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
        # Propagators raise an error for a value that is not a string.
        strings = {name: value for name, value in headers.items() if isinstance(value, str)}
        return propagate.extract(strings)

    class TracedChannel(Channel):
        """A channel that creates a span for each publish and each delivery."""

        def basic_publish(
            self,
            message: Content | str | bytes,
            exchange: str = "",
            routing_key: str = "",
            *args: Any,
            **options: Any,
        ) -> None:
            if is_of_workers(exchange) or not (has_provider() or contexts.get_current()):
                super().basic_publish(message, exchange, routing_key, *args, **options)
                return
            given = message.headers if isinstance(message, Content) else {}
            creator = trace.get_current_span(context_in(given)).get_span_context()
            # By OpenTelemetry's conventions, only the span in the message is the producer.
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
                if is_of_workers(info["exchange"]) or not (has_provider() or has_context(headers)):
                    callback(message)
                    return
                context = context_in(headers)
                place = info["exchange"] or info["routing_key"]
                kind = trace.SpanKind.CONSUMER
                with span("process", place, self._broker, message, kind=kind, context=context):
                    callback(message)

            return super()._receiver(consumer_tag, no_ack, process)

    return TracedChannel
