"""Tests of the lock names derived from the arguments of singleton tasks."""

import datetime
import enum
import http
import json
import re
import uuid
from decimal import Decimal
from fractions import Fraction
from ipaddress import ip_address, ip_network
from pathlib import Path
from typing import Any
from zoneinfo import ZoneInfo

import pytest
from hypothesis import given
from hypothesis import strategies as st

from broker.errors import InvalidArgument
from kombu_transport.app.singleton import LOCK_NAME_BYTES_MAX, key_of


def run(user: Any, force: Any = False, *more: Any, **named: Any) -> None:
    """Stand in for a task function."""


@pytest.mark.parametrize(
    ("args", "kwargs"),
    [((17,), {}), ((), {"user": 17}), ((), {"force": False, "user": 17}), ((17, False), {})],
)
def test_equivalent_calls_have_same_key(args: tuple[Any, ...], kwargs: dict[str, Any]) -> None:
    assert key_of(None, run, args, kwargs) == "(force=false,more=[],user=17)"
    assert key_of("user", run, args, kwargs) == "(user=17)"
    assert key_of(["user", "force"], run, args, kwargs) == "(force=false,user=17)"
    assert key_of((), run, args, kwargs) == "()"


def test_different_arguments_have_different_keys() -> None:
    values: list[Any] = [1, "1", 1.0, True, None, [1], {"a": 1}, b"1", "a,force=1"]
    names = {key_of(None, run, (value,), {}) for value in values}
    assert len(names) == len(values)


def test_key_supports_dates_uuids_and_sets() -> None:
    day = datetime.date(2027, 1, 1)
    number = uuid.UUID(int=1)
    assert key_of("user", run, (day,), {}) == "(user=date(2027-01-01))"
    assert key_of("user", run, (number,), {}) == f"(user=UUID({number}))"
    assert key_of("user", run, ({"b", "a"},), {}) == key_of("user", run, ({"a", "b"},), {})
    with pytest.raises(InvalidArgument, match="'user'"):
        key_of(None, run, (object(),), {})
    assert key_of("x", run, (1,), {"x": 2}) == "(x=2)"


@pytest.mark.parametrize(
    ("one", "other"),
    [
        (b"a", "61"),
        (b"a", "bytes(61)"),
        ({1: 2}, {"1": 2}),
        ({1, 2}, ["1", "2"]),
        ({1, 2}, [1, 2]),
        ({"a"}, ['"a"']),
        (set(), {}),
        (Decimal("1.5"), "1.5"),
        (Decimal("1.5"), 1.5),
        (uuid.UUID(int=1), str(uuid.UUID(int=1))),
        (datetime.date(2027, 1, 1), "2027-01-01"),
        (datetime.datetime(2027, 1, 1), "2027-01-01T00:00:00"),
        ([{"a": {None: b""}}], [{"a": {"null": ""}}]),
    ],
)
def test_values_of_different_types_have_different_keys(one: Any, other: Any) -> None:
    assert key_of("user", run, (one,), {}) != key_of("user", run, (other,), {})


class Mode(enum.Enum):
    FAST = 1


@pytest.mark.parametrize(
    ("default", "text"),
    [
        (sentinel("ALL"), "default(ALL)"),
        (object(), "default()"),
        (..., "default()"),
        (datetime.timedelta(days=1), "default(datetime.timedelta(days=1))"),
        ([object()], "default()"),
        (lambda: 1, "default()"),
        (Mode.FAST, f"default({__name__}.Mode.FAST)"),
        (json.dumps, "default(json.dumps)"),
        (dict, "default(builtins.dict)"),
        (Path("/srv/a"), 'default(PurePath("/srv/a"))'),
        (re.compile("a+", re.IGNORECASE), 'default(Pattern("a+",34))'),
        (Fraction(1, 3), 'default(Fraction("1/3"))'),
        (ip_address("::1"), 'default(IPv6Address("::1"))'),
        (ip_network("127.0.0.0/8"), 'default(IPv4Network("127.0.0.0/8"))'),
        (ZoneInfo("Europe/Paris"), "default(ZoneInfo(Europe/Paris))"),
        (datetime.UTC, "default(datetime.timezone.utc)"),
        (range(3), "default(range(0, 3))"),
        (1j, "default(1j)"),
        ({"in": (Path("a"), 1)}, '{"in":[default(PurePath("a")),1]}'),
        ({Path("b"), Path("a")}, 'set(default(PurePath("a")),default(PurePath("b")))'),
        ([Path("a"), object()], "default()"),
        (http.HTTPStatus.OK, "200"),
        (None, "null"),
    ],
)
def test_default_need_not_be_serializable(default: Any, text: str) -> None:
    def run(user: int, since: Any = default) -> None: ...

    assert key_of(None, run, (1,), {}) == f"(since={text},user=1)"
    assert key_of(None, run, (1, default), {}) == f"(since={text},user=1)"
    assert key_of("since", run, (1,), {}) == f"(since={text})"
    assert key_of("since", run, (1, text), {}) == f"(since={json.dumps(text)})"
    with pytest.raises(InvalidArgument, match="'since'"):
        key_of(None, run, (1, object()), {})


def test_extra_keyword_argument_does_not_collide_with_positional_only_parameter() -> None:
    def run(user: int, /, **named: int) -> None: ...

    assert key_of(None, run, (1,), {}) == "(user=1)"
    assert key_of(None, run, (5,), {"user": 1}) == '(named={"user":1},user=5)'
    assert key_of(None, run, (5,), {"b": 1, "a": 2}) == key_of(None, run, (5,), {"a": 2, "b": 1})
    assert key_of("user", run, (5,), {"user": 1}) == "(user=5)"


def test_key_function_must_return_nonempty_string() -> None:
    assert key_of(lambda user, **_: user["region"], run, ({"region": "eu"},), {"x": 1}) == "eu"
    for wrong in (7, "", None):
        with pytest.raises(InvalidArgument, match="singleton_key"):
            key_of(lambda *_, value=wrong: value, run, (1,), {})


def test_missing_or_unknown_argument_raises() -> None:
    with pytest.raises(TypeError):
        key_of(None, run, (), {})
    with pytest.raises(InvalidArgument, match="'missing'"):
        key_of("missing", run, (1,), {})


@given(st.text(), st.text())
def test_long_keys_are_bounded_and_distinct(one: str, other: str) -> None:
    first, second = (key_of("user", run, (text * 40,), {}) for text in (one, other))
    assert len(first.encode("utf-8", "surrogatepass")) <= LOCK_NAME_BYTES_MAX
    assert (first == second) == (json.dumps(one * 40) == json.dumps(other * 40))


def test_lone_surrogates_have_distinct_keys() -> None:
    def run(user: str) -> None: ...

    names = {key_of(None, run, [json.loads(text)], {}) for text in ('"\\ud800"', '"\\udc00"')}
    assert len(names) == 2
    for name in names:
        assert len(name.encode()) <= LOCK_NAME_BYTES_MAX
