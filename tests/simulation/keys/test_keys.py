"""Runs a few seeds of the simulation of fairness keys and limits.

To run more seeds, use `python -m tests.simulation run 1-500 --level keys`. The bugs that its
checkers detect are in `tests/mutants/keys.py`.
"""

from collections import Counter

import pytest

from tests.simulation.keys.scenario import run
from tests.simulation.slices import SLICES

pytestmark = pytest.mark.slow

CHAOS_MS = 12_000


def test_fair_scheduling_and_limits_hold_under_faults() -> None:
    seen: Counter[str] = Counter()
    for seed in SLICES["keys"]:
        seen.update(run(seed, CHAOS_MS).seen)
    assert seen["holds"] and seen["deliveries while a key waited"]
    assert seen["full rate windows"] and seen["starts at a concurrency limit"]
    assert seen["shards whose time stopped"]
