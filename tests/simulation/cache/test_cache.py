"""Runs a few seeds of the cache simulation and verifies that its checkers detect known bugs.

To run more seeds, use `make sim LEVEL=cache SEEDS=1-1000`.
"""

import pytest

from tests.mutants.catalogue import MUTANTS
from tests.mutants.mutant import hunt
from tests.simulation.cache.scenario import CacheScenario, run
from tests.simulation.schedule import Fault
from tests.simulation.slices import SLICES

pytestmark = pytest.mark.slow

CHAOS_MS = 12_000


@pytest.mark.timeout(900)
def test_cache_reads_are_never_stale_under_faults() -> None:
    seen: dict[str, int] = {}
    for seed in SLICES["cache"]:
        for what, count in run(seed, CHAOS_MS).seen.items():
            seen[what] = seen.get(what, 0) + count
    assert seen["cache hits"] > 1_000
    assert seen["invalidations"] > 1_000
    assert seen["changes in memory"] > 500
    assert seen["copies evicted"] > 500
    assert seen["leases expired when needed"] > 50


def test_killed_owner_loses_changes_not_yet_written_back() -> None:
    """Every simulation run also checks that no other change is lost."""
    deaths = [Fault(3_000 + 900.0 * number, "kill_owner", {}) for number in range(8)]
    outcome = run(6, 8_000, deaths)
    assert outcome.faults["kill_owner"] >= outcome.seen["owners lost with their changes"] > 4


def test_seed_is_deterministic() -> None:
    first, second = CacheScenario(6, 500), CacheScenario(6, 500)
    assert first.run() == second.run()
    assert first.world.trace == second.world.trace


EXPECTED_VIOLATIONS = {
    "cache_write_does_not_wait_for_copies": [
        "no stale copy after a write",
        "key ownership is exclusive",
        "directory tracks every copy",
    ],
    "cache_recall_is_not_waited_for": ["no stale reads"],
    "cache_written_over_its_owner": [
        "key ownership is exclusive",
        "an owner's changes reach the log",
        "no stale copy after a write",
        "directory tracks every copy",
    ],
    "cache_repeat_hides_its_writers_copy": [
        "directory tracks every copy",
        "no stale copy after a write",
    ],
    "cache_changes_are_given_back_without_their_values": ["an owner's changes reach the log"],
}
"""Mutants that are detected quickly, with the invariants they may violate, depending on the
seed.
"""


@pytest.mark.parametrize("name", EXPECTED_VIOLATIONS)
def test_simulation_detects_cache_mutant(name: str) -> None:
    assert hunt(MUTANTS[name], seeds=20, innocent_too=False).checker in EXPECTED_VIOLATIONS[name]
