"""Tests that `frozendict` works like a `dict` in arguments and headers."""

import uuid

import pytest
from kombu import Connection

from broker.client import Client
from broker.wire.nesting import LEVELS_MAX, check_nesting
from broker.wire.plain_values import map_strings


class Price:
    def __json__(self):
        return "5 EUR"


@pytest.mark.slow
def test_argument_has_the_same_key_as_a_dict(single):
    with Client(single.url) as client:
        memoized = client.cache("frozen").memoize(ttl=60, name="f")(lambda table: 1)
        assert memoized.cache_key(frozendict(b=2, a=1)) == 'f(table={"a":1,"b":2})'


@pytest.mark.slow
@pytest.mark.parametrize(
    ("sent", "received"),
    [(Price(), "5 EUR"), ("caf\udce9", "caf\udce9")],
    ids=["json", "surrogate"],
)
def test_header_arrives_as_a_dict(single, sent, received):
    with Connection(single.url) as connection, connection.SimpleQueue(uuid.uuid4().hex) as queue:
        queue.put("body", headers={"table": frozendict(value=sent)})
        assert queue.get(timeout=30).headers["table"] == {"value": received}


def test_deep_nesting_is_rejected():
    value = 1
    for _ in range(LEVELS_MAX + 1):
        value = frozendict(inner=value)
    with pytest.raises(RecursionError, match="nested more than"):
        check_nesting(value)


def test_strings_inside_are_converted():
    assert map_strings(str.upper, [frozendict(key="value")]) == [{"KEY": "VALUE"}]
