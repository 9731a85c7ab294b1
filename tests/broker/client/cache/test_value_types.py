"""Tests that a cached value comes back with its types, or is rejected."""

import enum
import math
import sys
from collections import Counter, OrderedDict, defaultdict, deque
from dataclasses import dataclass
from datetime import UTC, date, datetime, time, timedelta, timezone
from decimal import Decimal
from typing import NamedTuple
from uuid import UUID
from zoneinfo import ZoneInfo

import msgspec
import pytest
from django.utils.safestring import mark_safe

from broker.client.cache.serializers import SERIALIZERS, serialize
from broker.errors import InvalidArgument
from tests.broker.client.cache import simulated_cache_clients
from tests.support.subclassed_values import enum_member


class Size(enum.StrEnum):
    SMALL = "s"


class Corner(enum.Enum):
    ORIGIN = (0, Decimal(0))


class Line(NamedTuple):
    article: str
    price: Decimal


class Tagged(str):
    def __init__(self, text):
        self.tag = text


@dataclass
class Order:
    id: int


TYPED = [
    Decimal("4.20"),
    UUID(int=7),
    datetime(2027, 1, 1, 1, 2, 3, 4),
    datetime(2027, 1, 1, tzinfo=UTC),
    datetime(2027, 1, 1, tzinfo=timezone(timedelta(hours=-5))),
    datetime(2027, 10, 31, 2, 30, fold=1, tzinfo=ZoneInfo("Europe/Berlin")),
    date(2027, 1, 1),
    time(1, 2, tzinfo=UTC),
    timedelta(days=-1, microseconds=5),
    bytearray(b"\xff"),
    (),
    (1, [2, (3, None)]),
    {1, 2},
    frozenset({(1, "a")}),
    {date(2027, 1, 1): [Decimal(1)], "b": {"c": (True,)}},
    OrderedDict(b=1, a=2),
    Counter("aab"),
    defaultdict(list, a=[1]),
    Size.SMALL,
    {Size.SMALL: 1},
    Corner.ORIGIN,
    [Line("tea", Decimal("4.20"))],
    mark_safe("<b>"),
]
TYPED.append(frozendict(a=(1,)))
ONLY_MSGPACK = [{(1, 2): b"a", frozenset({3}): 4}, {1: "a"}, b"a", (math.nan,)]


@pytest.fixture
def town(monkeypatch):
    monkeypatch.setattr(simulated_cache_clients, "lease_clock", lambda: 1_000_000)
    town = simulated_cache_clients.SimulatedCacheClients()
    monkeypatch.setattr("broker.client.cache.calls.lease_clock", lambda: town.now_ms)
    return town


def pair(town, **options):
    return town.client().cache(**options), town.client().cache(**options)


def assert_same(read, value):
    assert (type(read), repr(read)) == (type(value), repr(value))


@pytest.mark.parametrize("value", TYPED + ONLY_MSGPACK, ids=repr)
def test_memoized_result_keeps_its_types(town, value):
    here, there = pair(town)
    assert_same(here.memoize(name="f")(lambda: value)(), value)
    for _ in ("from the leader", "from the local copy"):
        assert_same(there.memoize(name="f")(lambda: "computed again")(), value)


@pytest.mark.parametrize("options", [{"serializer": "json"}, {"volatile": True}])
def test_other_caches_keep_types(town, options):
    here, there = pair(town, **options)
    here.put("a", TYPED)
    assert_same(here.get("a"), TYPED)
    assert_same(there.get("a"), TYPED)


@pytest.mark.parametrize(
    ("value", "options"),
    [
        *((each, {}) for each in (Order(1), [Order(1)], deque(), Tagged("a"), enum_member("a"))),
        (defaultdict(lambda: 1), {}),
        ({Decimal(1): "a", "1": "b"}, {}),
        *((each, {"serializer": "json"}) for each in [*ONLY_MSGPACK, ({1: "a"},)]),
    ],
)
def test_value_that_would_change_is_rejected(town, value, options):
    cache = town.client().cache(**options)
    with pytest.raises(InvalidArgument, match='serializer="pickle"'):
        cache.get_or_compute("a", lambda: value)
    assert cache.look("a") is None


def test_reader_without_the_class_gets_an_error(town, monkeypatch):
    here, there = pair(town)
    here.put("a", Size.SMALL)
    monkeypatch.delattr(sys.modules[__name__], "Size")
    for cache in (here, there):
        with pytest.raises(InvalidArgument, match="Size"):
            cache.get("a")


def test_plain_value_is_stored_without_a_description():
    value = {"a": [1, 2.5, None, True, b"x"], 2: {}}
    assert serialize(SERIALIZERS["msgpack"], value) == msgspec.msgpack.encode(value)
