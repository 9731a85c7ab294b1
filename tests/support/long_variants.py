"""Longer variants of randomized tests, and slow cases that repeat others, for `make test-long`."""

from collections.abc import Iterable
from typing import Any
from unittest import TestCase

import pytest
from hypothesis import settings

TIMES = 20
"""Factor by which the long variant multiplies the number of Hypothesis examples."""

MARKS = (pytest.mark.slow, pytest.mark.long, pytest.mark.timeout(3600))


def long_variant(short: type[TestCase]) -> type[TestCase]:
    """Return a variant of a Hypothesis state machine test that runs more examples."""
    usual: settings = short.settings  # type: ignore[attr-defined]
    walks = settings(usual, max_examples=TIMES * usual.max_examples)
    test = type(short.__name__, (short,), {"settings": walks})
    for mark in MARKS:
        test = mark(test)
    return test


def long_case(*values: Any) -> Any:
    """Return a `parametrize` case that runs only in the long suite."""
    return pytest.param(*values, marks=MARKS)


def long_cases(cases: Iterable[Any]) -> list[Any]:
    """Return extra `parametrize` cases that run only in the long suite."""
    return [long_case(case) for case in cases]
