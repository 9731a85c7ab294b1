"""Describes the fields of HTTP request bodies, using their structs and field comments."""

import re
from collections.abc import Iterable, Iterator
from inspect import cleandoc
from typing import Any

import msgspec

from broker.http.endpoints import Endpoint
from broker.http.field_descriptions import field_descriptions

_WORDS = {
    "string": "string",
    "integer": "integer",
    "number": "number",
    "boolean": "boolean",
    "array": "array",
    "object": "object",
    "null": "null",
}
_BOUNDS = {
    "minimum": "from {}",
    "exclusiveMinimum": "above {}",
    "maximum": "up to {}",
    "exclusiveMaximum": "below {}",
    "maxLength": "up to {} characters",
    "maxItems": "up to {}",
}

SHARED = {
    "apply_to": "The kind of object that the policy applies to",
    "args": "Positional arguments of the task",
    "body": "Message body",
    "content_type": "MIME type of the body, such as `application/json`",
    "domain": "Lock domain",
    "dry_run": "Report what would be done, without changing anything",
    "durable": "Whether the object survives a restart",
    "exchange": "Destination exchange",
    "headers": "Message headers",
    "ids": "Select only the messages with these IDs",
    "kwargs": "Keyword arguments of the task",
    "level": "Minimum level of the lines to log",
    "limit": "Maximum number of messages that one request changes",
    "max": "Maximum number of messages to take",
    "mode": "Exclusive or shared",
    "node": "Node name",
    "password": "The user's password",
    "queue": "Destination queue",
    "receipt": "The receipt that `take` returned",
    "routing_key": "Routing key",
    "task": "Select only tasks with this name",
    "task_id": "Select only the task with this ID",
    "task_ids": "IDs of the tasks to revoke",
    "token": "The token that `acquire` returned",
    "user": "User name",
    "value": "Any JSON value",
    "vhost": "Virtual host",
}
"""Descriptions of the fields that have no comment of their own."""


def bodies(table: Iterable[Endpoint]) -> Iterator[tuple[str, str, list[tuple[str, str, str, str]]]]:
    """Yield the routes, the description and the field table of each request body."""
    paths: dict[type, list[str]] = {}
    filters: dict[type, tuple[str, ...]] = {}
    for route in table:
        if route.body is not None and isinstance(route.body.type, type(msgspec.Struct)):
            path = re.sub(r":[^}]+", "", route.path)
            paths.setdefault(route.body.type, []).append(f"`{route.method} {path}`")
            filters[route.body.type] = route.body.filters
    for kind, of in paths.items():
        about = re.sub(r"\s+", " ", cleandoc(kind.__doc__ or ""))
        yield ", ".join(of), about, list(_fields(kind, filters[kind]))


def _fields(
    kind: type[msgspec.Struct], filters: tuple[str, ...]
) -> Iterator[tuple[str, str, str, str]]:
    (_,), schemas = msgspec.json.schema_components([kind])
    schema = schemas[kind.__name__]
    texts = field_descriptions(kind)
    for name, field in schema.get("properties", {}).items():
        needed = name in schema.get("required", ())
        default = "required" if needed else f"`{_json(field.get('default'))}`"
        default = "no filter" if name in filters else default
        described = field.get("description", "").removesuffix(".")
        yield f"`{name}`", _type(field), default, described or texts.get(name) or SHARED[name]


def _json(value: Any) -> str:
    return msgspec.json.encode(value).decode()


def _type(schema: dict[str, Any]) -> str:
    """Describe a JSON schema in words, such as `integer from 0 up to 9`."""
    if "anyOf" in schema:
        return " or ".join(dict.fromkeys(map(_type, schema["anyOf"])))
    if "enum" in schema:
        return " or ".join(f"`{_json(value)}`" for value in schema["enum"])
    if schema.get("format") == "date-time":
        return "time"
    word = _WORDS.get(schema.get("type", ""), "any")
    bounds = [text.format(_count(schema[key])) for key, text in _BOUNDS.items() if key in schema]
    return " ".join([word, *bounds])


def _count(number: float) -> str:
    return f"{int(number):,}" if number == int(number) else str(number)
