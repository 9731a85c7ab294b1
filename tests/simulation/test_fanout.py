"""Runs a few seeds of the fanout simulation, in which publishers move between nodes.

To run more seeds, use `python -m tests.simulation run 1-500 --level fanout`. A mutant verifies that
a premature confirm is detected.
"""

import pytest

from tests.simulation import fanout
from tests.simulation.slices import SLICES

pytestmark = pytest.mark.slow

CHAOS_MS = 12_000


def test_confirmed_fanout_message_is_on_every_target_shard() -> None:
    outcomes = [fanout.run(seed, CHAOS_MS) for seed in SLICES["fanout"]]
    assert sum(outcome.confirmed for outcome in outcomes) > 300
    assert sum(outcome.seen["moves to nearer nodes"] for outcome in outcomes) > 2
