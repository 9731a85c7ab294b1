"""Runs one seed of every simulation level. The integration suite runs those of `slices.py`."""

import pytest

from tests.simulation.levels import LEVELS
from tests.simulation.slices import SLICES

CHAOS_MS = 12_000


@pytest.mark.smoke
@pytest.mark.parametrize("level", LEVELS)
def test_invariants_hold_under_faults(level):
    outcome = LEVELS[level].run(SLICES.get(level, [1])[0], CHAOS_MS)
    assert outcome.confirmed > 0
    assert any(outcome.faults.values())
