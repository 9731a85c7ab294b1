"""Tests that the OpenAPI document is complete and usable by common client generators."""

import re
from collections.abc import Iterator
from typing import Any

import jsonschema_rs
import pytest

from tests.broker.http.site import DOCUMENT, OPERATIONS, SCHEMAS


def schemas(place: str, part: Any) -> Iterator[tuple[str, dict[str, Any]]]:
    """Yield every schema nested in `part`, together with its path in the document."""
    if isinstance(part, dict):
        if place.endswith(("/schema", "/items", "/additionalProperties")) or re.search(
            r"/(schemas|properties|anyOf)/\w+$", place
        ):
            yield place, part
        for name, below in part.items():
            if name != "default":
                yield from schemas(f"{place}/{name}", below)
    elif isinstance(part, list):
        for number, below in enumerate(part):
            yield from schemas(f"{place}/{number}", below)


ALL = dict(schemas("", DOCUMENT))


def schema_problem(schema: Any, place: str) -> str:
    """Return the reason that a generator could not handle the schema, or ""."""
    default = {"components": DOCUMENT["components"], **schema}
    if schema.get("type") == "integer" and schema.get("format") not in ("int32", "int64"):
        return "an integer of unknown size"
    if schema.get("type") == "array" and not isinstance(schema.get("items"), dict):
        return "an array without an item type"
    if schema.get("type") == "null" and "/anyOf/" not in place:
        return "always null"
    if "enum" in schema and "type" not in schema:
        return "an enum without a type"
    if {"prefixItems", "not", "oneOf", "allOf"} & schema.keys():
        return "keywords that few generators support"
    if "anyOf" in schema and "description" in schema:
        return "a description next to anyOf"
    if "default" in schema and not jsonschema_rs.is_valid(default, schema["default"]):
        return "a default that is not allowed"
    return ""


@pytest.mark.slow
def test_schemas_use_only_constructs_that_generators_support() -> None:
    assert len(ALL) > 500
    assert {
        place: schema_problem(schema, place)
        for place, schema in ALL.items()
        if schema_problem(schema, place)
    } == {}


def test_no_field_has_same_name_as_its_schema() -> None:
    """Some generators would use one variable for both."""

    def flat(name: str) -> str:
        return name.replace("_", "").lower()

    same = [
        (name, field)
        for name, schema in SCHEMAS.items()
        for field in schema.get("properties", ())
        if flat(field) == flat(name)
    ]
    assert same == []


def test_operation_ids_are_unique_and_camel_case() -> None:
    names = [operation["operationId"] for operation in OPERATIONS.values()]
    assert len(set(names)) == len(names) > 70
    assert [name for name in names if not re.fullmatch(r"[a-z]+([A-Z][a-z]+)*", name)] == []


def test_integer_fields_declare_format() -> None:
    task = SCHEMAS["NewTask"]["properties"]
    assert task["priority"]["format"] == "int32"
    assert SCHEMAS["HeldView"]["properties"]["token"]["format"] == "int64"


def test_fields_have_descriptions() -> None:
    assert SCHEMAS["HeldView"]["properties"]["token"]["description"] == (
        "fencing token, higher than that of any earlier holder"
    )
    inherited = SCHEMAS["RoutedMessage"]["properties"]["delay"]
    assert inherited["description"] == "seconds until the message becomes available for delivery"


def test_post_and_put_operations_declare_json_body() -> None:
    """The node rejects other content types, which a cross-site form could send."""
    changes = [name for name in OPERATIONS if name.startswith(("POST", "PUT"))]
    assert len(changes) > 30
    for name in changes:
        assert "application/json" in OPERATIONS[name]["requestBody"]["content"], name


def test_descriptions_do_not_mention_command_line_syntax() -> None:
    said = [
        part[kind]
        for part in [*OPERATIONS.values(), *ALL.values()]
        for kind in ("summary", "description")
        if isinstance(part.get(kind), str)
    ]
    assert len(said) > 200
    of_commands = re.compile(
        r"--\w|\b(?:NAME|SOURCE|EXCHANGE|QUEUE)\b|given several times|Can be repeated|\w=\d"
    )
    assert [text for text in said if of_commands.search(text)] == []
