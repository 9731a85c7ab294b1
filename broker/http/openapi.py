"""Generates the OpenAPI document from the route table.

    request and response types --msgspec--> JSON Schema --`plain`--> simplified schemas

Some client generators support only a subset of JSON Schema, so every integer declares its size,
every array its item type, and every operation an ID.
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Iterator, Mapping
from typing import Any, Final, get_type_hints

import msgspec
from aiohttp import web

from broker.http.endpoints import Body, Endpoint, NoFields
from broker.http.field_texts import structs_in, texts_of
from broker.version import __version__
from broker.wire.access import Role

REFERENCE: Final = "#/components/schemas/{name}"
_PARAMETER: Final = re.compile(r"{(\w+)(?::([^{}]+))?}")
NUMBER: Final = r"\d+"
"""The only pattern that a path parameter may have."""
ABOUT: Final = (
    "Every node serves this API on behalf of the whole cluster. In paths, encode the virtual "
    "host / as %2F. Timestamps (_ms) are Unix time in milliseconds. Unknown fields "
    "and empty filters are rejected with status 400."
)


class ErrorView(msgspec.Struct, frozen=True):
    """An error response."""

    error: str


def document(table: Iterable[Endpoint]) -> dict[str, Any]:
    """Return the OpenAPI 3.1 document for the given routes."""
    routes = list(table)
    types: list[Any] = [ErrorView]
    for route in routes:
        types += [field.type for field in (route.query or {}).values()]
        types += [view_of(route)]
        if (body := _body_of(route)) is not None:
            types.append(body.shown or body.type)
    schemas, named = msgspec.json.schema_components(types, ref_template=REFERENCE)
    in_turn = map(plain, schemas)
    fault = next(in_turn)
    paths: dict[str, dict[str, Any]] = {}
    for route in routes:
        path = _PARAMETER.sub(r"{\1}", route.path)
        paths.setdefault(path, {})[route.method.lower()] = _operation(route, path, in_turn, fault)
    components = _with_texts({name: plain(named[name]) for name in named}, types)
    for route in routes:
        if route.body is not None:
            _forbid_empty_values(components, route.body)
    return {
        "openapi": "3.1.0",
        "info": {"title": "RaftMQ", "version": __version__, "description": ABOUT},
        # Authentication is optional because security may be off. Declaring that globally makes
        # generated clients treat credentials as optional too.
        "security": [{"user": []}, {}],
        "paths": paths,
        "components": {
            "schemas": components,
            "securitySchemes": {"user": {"type": "http", "scheme": "basic"}},
        },
    }


def _body_of(route: Endpoint) -> Body | None:
    return route.body or (Body(NoFields) if route.method in ("POST", "PUT") else None)


def _forbid_empty_values(schemas: dict[str, Any], body: Body) -> None:
    """Add a minimum length to the fields of a body that must not be empty."""
    for name in body.non_empty:
        field = schemas[body.type.__name__]["properties"][name]
        if field.get("default") in ("", [], ()):
            del field["default"]
        for schema in field.get("anyOf", [field]):
            if keyword := {"string": "minLength", "array": "minItems"}.get(schema["type"]):
                schema[keyword] = 1


def _with_texts(schemas: dict[str, Any], types: Iterable[Any]) -> dict[str, Any]:
    """Add field descriptions to the schemas of `types`, and return the schemas."""
    for kind in structs_in(types):
        fields = schemas[kind.__name__].get("properties", {})
        for name, text in texts_of(kind).items():
            # Some generators copy keywords next to `$ref` or `anyOf` to unrelated fields.
            if name in fields and not {"$ref", "anyOf"} & fields[name].keys():
                fields[name]["description"] = text
    return schemas


def view_of(route: Endpoint) -> Any:
    """Return the response type of a route."""
    if route.view is not None:
        return route.view
    found = get_type_hints(route.function)["return"]
    return Any if found in (object, web.Response) else found


def _operation(
    route: Endpoint, path: str, schemas: Iterator[dict[str, Any]], fault: dict[str, Any]
) -> dict[str, Any]:
    parameters = [
        {"name": name, "in": "path", "required": True, "schema": _schema_of(pattern)}
        for name, pattern in _PARAMETER.findall(route.path)
    ]
    parameters += [
        {"name": name, "in": "query", "schema": next(schemas)} for name in route.query or ()
    ]
    operation: dict[str, Any] = {
        "summary": route.text,
        "operationId": route.name,
        "tags": [path.split("/")[1] or "node"],
        "parameters": parameters,
        "responses": {
            "200": {"description": "Success.", "content": _content(route, next(schemas))},
            "default": {
                "description": "Error.",
                "content": {"application/json": {"schema": fault}},
            },
        },
    }
    if (body := _body_of(route)) is not None:
        content = {"application/json": {"schema": next(schemas)}}
        operation["requestBody"] = {"required": True, "content": content}
        if body.rule:
            operation["requestBody"]["description"] = body.rule
    if route.role is None:
        operation["security"] = []
    else:
        operation["x-role"] = Role(route.role).name.lower()
    return operation


def _content(route: Endpoint, answer: dict[str, Any]) -> dict[str, Any]:
    if "contentEncoding" in answer:
        return {"application/octet-stream": {"schema": {"type": "string", "format": "binary"}}}
    kinds = ["text/plain" if answer.get("type") == "string" else "application/json"]
    content = {kinds[0]: {"schema": answer}}
    for kind in ("text/plain", "text/vnd.graphviz") if "format" in (route.query or {}) else ():
        content[kind] = {"schema": {"type": "string"}}
    return content


def _schema_of(pattern: str) -> dict[str, Any]:
    """Return the schema of a path parameter."""
    if pattern == NUMBER:
        return plain({"type": "integer", "minimum": 0, "maximum": (1 << 63) - 1})
    return {"type": "string", "minLength": 1}


# --- Schema simplification for client generators ------------------------------------------


_SHORT: Final = 1 << 31
_LONG: Final = 1 << 63


def plain(schema: Mapping[str, Any]) -> dict[str, Any]:
    """Return an equivalent schema that uses only widely supported keywords."""
    made = {key: _VALUES.get(key, _kept)(value) for key, value in schema.items()}
    if "enum" in made:
        made.setdefault("type", "string")
    match made.get("type"):
        case "integer":
            most = schema.get("maximum", schema.get("exclusiveMaximum", _LONG))
            is_short = schema.get("minimum", -_LONG) >= -_SHORT and most < _SHORT
            made["format"] = "int32" if is_short else "int64"
        case "array" if "prefixItems" in made:
            kinds = made.pop("prefixItems")
            made["items"] = kinds[0] if all(kind == kinds[0] for kind in kinds) else {}
        case "array":
            made.setdefault("items", {})
    return made


def _kept(value: Any) -> Any:
    return value


def _each(value: Any) -> Any:
    return [plain(schema) for schema in value]


def _by_name(value: Any) -> Any:
    return {name: plain(schema) for name, schema in value.items()}


_VALUES: Final[Mapping[str, Any]] = {
    "anyOf": _each,
    "prefixItems": _each,
    "properties": _by_name,
    "items": lambda value: plain(value or {}),
    "additionalProperties": lambda value: plain(value) if isinstance(value, dict) else value,
}
"""Functions that simplify nested schemas, keyed by the keyword that contains them."""
