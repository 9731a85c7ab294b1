"""The JSON that HTTP requests have, field by field: from the structs, and from their comments."""

from __future__ import annotations

import re
from collections.abc import Iterable, Iterator
from inspect import cleandoc
from typing import Any

import msgspec

from broker.http.endpoints import Endpoint
from broker.http.field_texts import texts_of

_WORDS = {
    "string": "text",
    "integer": "number",
    "number": "number",
    "boolean": "true or false",
    "array": "list",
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
    "apply_to": "to what it applies",
    "args": "the task's arguments",
    "body": "the message",
    "content_type": "what the message is, as in `application/json`",
    "domain": "of the lock",
    "dry_run": "only tell what would be done",
    "durable": "it survives the restart of its node",
    "exchange": "where messages go",
    "headers": "of the message",
    "ids": "numbers of messages: only these",
    "kwargs": "the task's arguments by name",
    "level": "lines below it are not written",
    "limit": "messages that one request changes",
    "max": "messages to take",
    "mode": "alone, or together with others who share it",
    "node": "its name",
    "password": "of the user",
    "queue": "where the task goes",
    "receipt": "from the answer to `take`",
    "routing_key": "by which an exchange chooses queues",
    "task": "only messages of the task with this name",
    "task_id": "only the message of this task",
    "task_ids": "tasks to revoke",
    "token": "from the answer to `acquire`",
    "user": "name of the user",
    "value": "anything that JSON has",
    "vhost": "the virtual host",
}
"""What fields without a comment mean."""


def bodies(table: Iterable[Endpoint]) -> Iterator[tuple[str, str, list[tuple[str, str, str, str]]]]:
    """Of each body its paths, what it is, and (field, type, default, meaning) of its fields."""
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
    texts = texts_of(kind)
    for name, field in schema.get("properties", {}).items():
        needed = name in schema.get("required", ())
        default = "required" if needed else f"`{_json(field.get('default'))}`"
        default = "no filter" if name in filters else default
        described = field.get("description", "").removesuffix(".")
        yield f"`{name}`", _type(field), default, described or texts.get(name) or SHARED[name]


def _json(value: Any) -> str:
    return msgspec.json.encode(value).decode()


def _type(schema: dict[str, Any]) -> str:
    """In words: `number from 0 up to 9`."""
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
