"""Generates the OpenAPI document from the route table.

msgspec converts the request and response types to JSON Schema. Some client generators support only
a subset of JSON Schema, so the schemas are then simplified: every integer declares its size and
every array its item type. Every operation also has an ID.
"""

import re
from collections.abc import Iterable, Iterator, Mapping
from typing import Any, Final, get_type_hints

import msgspec
from aiohttp import web

from broker.http.endpoints import Body, Endpoint, NoFields
from broker.http.field_descriptions import field_descriptions, structs_in
from broker.version import __version__
from broker.wire.access import Role

REFERENCE: Final = "#/components/schemas/{name}"
_PARAMETER: Final = re.compile(r"{(\w+)(?::([^{}]+))?}")
NUMBER: Final = r"\d+"
"""The only regular expression that a route may use to restrict a path parameter."""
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
        types += [response_type(route)]
        if (body := _body_of(route)) is not None:
            types.append(body.shown or body.type)
    schemas, named = msgspec.json.schema_components(types, ref_template=REFERENCE)
    in_turn = map(simplify_schema, schemas)
    fault = next(in_turn)
    paths: dict[str, dict[str, Any]] = {}
    for route in routes:
        path = _PARAMETER.sub(r"{\1}", route.path)
        paths.setdefault(path, {})[route.method.lower()] = _operation(route, path, in_turn, fault)
    components = _add_descriptions({name: simplify_schema(named[name]) for name in named}, types)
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


def _add_descriptions(schemas: dict[str, Any], types: Iterable[Any]) -> dict[str, Any]:
    """Add field descriptions to the schemas of `types`, and return the schemas."""
    for kind in structs_in(types):
        fields = schemas[kind.__name__].get("properties", {})
        for name, text in field_descriptions(kind).items():
            # Some generators copy keywords next to `$ref` or `anyOf` to unrelated fields.
            if name in fields and not {"$ref", "anyOf"} & fields[name].keys():
                fields[name]["description"] = text
    return schemas


def response_type(route: Endpoint) -> Any:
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
        return simplify_schema({"type": "integer", "minimum": 0, "maximum": (1 << 63) - 1})
    return {"type": "string", "minLength": 1}


# --- Schema simplification for client generators ------------------------------------------


_SHORT: Final = 1 << 31
_LONG: Final = 1 << 63


def simplify_schema(schema: Mapping[str, Any]) -> dict[str, Any]:
    """Return an equivalent schema that uses only widely supported keywords."""
    made = {key: _VALUES.get(key, _identity)(value) for key, value in schema.items()}
    if "enum" in made:
        made.setdefault("type", "string")
    if "anyOf" in made and "description" in made:
        # Next to `anyOf`, a description makes openapi-generator treat unrelated fields as nullable.
        made["anyOf"][0]["description"] = made.pop("description")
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


def _identity(value: Any) -> Any:
    return value


def _simplify_list(value: Any) -> Any:
    return [simplify_schema(schema) for schema in value]


def _simplify_mapping(value: Any) -> Any:
    return {name: simplify_schema(schema) for name, schema in value.items()}


_VALUES: Final[Mapping[str, Any]] = {
    "anyOf": _simplify_list,
    "prefixItems": _simplify_list,
    "properties": _simplify_mapping,
    "items": lambda value: simplify_schema(value or {}),
    "additionalProperties": lambda value: (
        simplify_schema(value) if isinstance(value, dict) else value
    ),
}
"""Functions that simplify nested schemas, keyed by the keyword that contains them."""
