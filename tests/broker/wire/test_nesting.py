"""Tests that values nested too deeply for some Python versions are rejected on all of them."""

from collections.abc import Callable

import pytest

from broker.wire.nesting import LEVELS_MAX, check_json_nesting, check_nesting


def nested(levels: int, wrap: Callable[[object], object]) -> object:
    value: object = 1
    for _ in range(levels):
        value = wrap(value)
    return value


@pytest.mark.parametrize("wrap", [lambda inner: [0, inner], lambda inner: {"a": inner}])
def test_deeply_nested_value_is_rejected(wrap: Callable[[object], object]) -> None:
    check_nesting(nested(LEVELS_MAX - 1, wrap))
    with pytest.raises(RecursionError, match="nested more than"):
        check_nesting(nested(LEVELS_MAX + 1, wrap))


def test_deeply_nested_json_is_rejected() -> None:
    check_json_nesting(b"[" * LEVELS_MAX + b"]" * LEVELS_MAX)
    check_json_nesting(b"[" + b'[1], "[[\\"[", ' * LEVELS_MAX + b"{}]")
    with pytest.raises(RecursionError, match="nested more than"):
        check_json_nesting(b'{"a":[' * LEVELS_MAX)
