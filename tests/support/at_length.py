"""Tests of chance on many more walks than each run of the tests takes: for `make test-long`."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any
from unittest import TestCase

import pytest
from hypothesis import settings

TIMES = 20
"""So many walks of Hypothesis for each one of the short form."""

MARKS = (pytest.mark.slow, pytest.mark.long, pytest.mark.timeout(3600))


def at_length(short: type[TestCase]) -> type[TestCase]:
    """The same machine of Hypothesis, on more walks."""
    usual: settings = short.settings  # type: ignore[attr-defined]
    walks = settings(usual, max_examples=TIMES * usual.max_examples)
    test = type(short.__name__, (short,), {"settings": walks})
    for mark in MARKS:
        test = mark(test)
    return test


def further(cases: Iterable[Any]) -> list[Any]:
    """More cases for `parametrize`, beside those of each run."""
    return [pytest.param(case, marks=MARKS) for case in cases]
