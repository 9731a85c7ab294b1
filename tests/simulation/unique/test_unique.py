"""Runs a few seeds of the simulation of unique tasks.

To run more seeds, use `python -m tests.simulation run 1-500 --level unique`.
"""

import pytest

from tests.simulation.slices import SLICES
from tests.simulation.unique.scenario import run

pytestmark = pytest.mark.slow

CHAOS_MS = 12_000


def test_every_call_is_followed_by_run_under_faults() -> None:
    for seed in SLICES["unique"]:
        assert run(seed, CHAOS_MS).seen["merged calls"]
