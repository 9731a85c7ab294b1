"""Runs a few seeds of the simulation of queue features and results.

To run more seeds, use `python -m tests.simulation run 1-500 --level rules`. The bugs that its
checkers detect are in `tests/mutants/rules.py`.
"""

from collections import Counter

import pytest

from tests.simulation.rules.scenario import run
from tests.simulation.slices import SLICES

pytestmark = pytest.mark.slow

CHAOS_MS = 12_000


def test_queue_and_result_invariants_hold_under_faults() -> None:
    seen: Counter[str] = Counter()
    for seed in SLICES["rules"]:
        seen.update(run(seed, CHAOS_MS).seen)
    # Guard against a vacuous pass: the seeds must actually exercise these features.
    for end in ("acked", "dropped", "expired", "removed", "revoked", "transferred"):
        assert seen[f"ended: {end}"], end
    for what in ("duplicates dropped", "refused", "transfers", "reads of results", "chords"):
        assert seen[what], what
    for state in ("success", "lost", "revoked", "merged"):
        assert seen[f"counted: {state}"], state
    assert seen["removed tasks finalized"]
