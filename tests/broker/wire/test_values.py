"""Tests for comparing and displaying plain data."""

import datetime
import math
from typing import Any

import msgspec
import pytest
from hypothesis import given
from hypothesis import strategies as st

from broker.wire.base import (
    LENGTH_SHOWN,
    describe_type,
    displayable_table,
    equivalent,
    strictly_equal,
)

PLAIN = st.recursive(
    st.none()
    | st.booleans()
    | st.integers(-(1 << 63), (1 << 64) - 1)
    | st.floats()
    | st.text(max_size=3)
    | st.binary(max_size=3)
    | st.just(msgspec.msgpack.Ext(5, b"x"))
    | st.just(datetime.datetime(2020, 1, 1, tzinfo=datetime.UTC)),
    lambda inner: (
        st.lists(inner, max_size=3)
        | st.dictionaries(st.text(max_size=2) | st.integers(0, 3), inner, max_size=3)
    ),
    max_leaves=10,
)


@pytest.mark.parametrize(
    ("one", "other", "is_alike", "is_equivalent"),
    [
        (1, 1, True, True),
        (1, 1.0, False, True),
        (0, False, False, False),
        (1.0, True, False, False),
        ("a", b"a", False, False),
        (None, None, True, True),
        (None, 0, False, False),
        ([1, 2], (1, 2), True, True),
        ([1, 2], [2, 1], False, False),
        ([1], [1, 2], False, False),
        ({"a": 1, "b": 2}, {"b": 2, "a": 1}, True, True),
        ({"a": 1}, {"a": 1.0}, False, True),
        ({"a": 1}, {"a": True}, False, False),
        ({"a": None}, {"b": None}, False, False),
        (2**53 + 1, float(2**53), False, False),
        (math.nan, math.nan, False, False),
    ],
)
def test_values_are_compared_correctly_under_strict_and_numeric_equality(
    one: object, other: object, is_alike: bool, is_equivalent: bool
) -> None:
    assert (strictly_equal(one, other), strictly_equal(other, one)) == (is_alike, is_alike)
    assert (equivalent(one, other), equivalent(other, one)) == (is_equivalent, is_equivalent)


@pytest.mark.slow
@given(st.dictionaries(st.text(max_size=3), PLAIN, max_size=4))
def test_any_application_value_is_displayable_as_json(table: dict[str, Any]) -> None:
    sent = msgspec.msgpack.decode(msgspec.msgpack.encode(table), strict=False)
    told = msgspec.json.decode(msgspec.json.encode(displayable_table(sent)))
    assert list(told) == list(table)


def test_long_or_deep_values_are_truncated() -> None:
    deep: Any = "end"
    for _ in range(50):
        deep = [deep]
    told = displayable_table(
        {"text": "x" * 1000, "list": list(range(1000)), "deep": deep, "short": "x"}
    )
    assert told["text"] == "x" * LENGTH_SHOWN + "..."
    assert told["list"] == list(range(LENGTH_SHOWN))
    assert told["deep"] == [[[["(a list)"]]]]
    assert told["short"] == "x"
    assert displayable_table(None) == {}


def test_every_value_type_has_description() -> None:
    kinds = (None, True, 1, 1.5, "", b"", [], (), {}, msgspec.msgpack.Ext(1, b""))
    assert [describe_type(value) for value in kinds] == [
        "nothing",
        "true or false",
        "a whole number",
        "a number with a fraction",
        "a string",
        "bytes",
        "a list",
        "a list",
        "a table",
        "something else",
    ]
