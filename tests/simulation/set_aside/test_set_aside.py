"""Runs a few seeds of the simulation of declined and paused tasks.

To run more seeds, use `python -m tests.simulation run 1-500 --level set-aside`.
"""

from collections import Counter

import pytest

from tests.simulation.set_aside.scenario import run
from tests.simulation.slices import SLICES

pytestmark = pytest.mark.slow

CHAOS_MS = 12_000


def test_no_task_is_lost_or_delivered_while_paused_under_faults() -> None:
    seen: Counter[str] = Counter()
    for seed in SLICES["set-aside"]:
        seen.update(run(seed, CHAOS_MS).seen)
    assert seen["withheld deliveries"] and seen["declined deliveries"]
