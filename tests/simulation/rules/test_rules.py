"""All rules of queues and results under faults: a slice of seeds.

More seeds: `python -m tests.simulation run 1-500 --level rules`. What the checkers catch:
`tests/mutants/rules.py`.
"""

from __future__ import annotations

from collections import Counter

from tests.simulation.rules.scenario import run
from tests.simulation.slices import SLICES

CHAOS_MS = 12_000


def test_no_rule_is_broken_under_faults() -> None:
    seen: Counter[str] = Counter()
    for seed in SLICES["rules"]:
        seen.update(run(seed, CHAOS_MS).seen)
    # Not that many seeds have the rules and none of them does anything.
    for end in ("acked", "dropped", "expired", "removed", "revoked", "transferred"):
        assert seen[f"ended: {end}"], end
    for what in ("duplicates left out", "refused", "transfers", "reads of results", "chords"):
        assert seen[what], what
    for state in ("success", "lost", "revoked", "merged"):
        assert seen[f"counted: {state}"], state
    assert seen["removed tasks ended"]
