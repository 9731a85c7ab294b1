"""A slice of seeds with caches, and proof that the truth and the notes bite.

More seeds: `make sim LEVEL=cache SEEDS=1-1000`.
"""

from __future__ import annotations

import pytest

from tests.mutants.catalogue import MUTANTS
from tests.mutants.mutant import hunt
from tests.simulation.cache.scenario import CacheScenario, run
from tests.simulation.schedule import Fault
from tests.simulation.slices import SLICES

CHAOS_MS = 12_000


@pytest.mark.timeout(300)
def test_nothing_old_is_read_whatever_breaks() -> None:
    seen: dict[str, int] = {}
    for seed in SLICES["cache"]:
        for what, count in run(seed, CHAOS_MS).seen.items():
            seen[what] = seen.get(what, 0) + count
    assert seen["reads from memory"] > 1_000
    assert seen["messages about void copies"] > 1_000
    assert seen["changes in memory"] > 500
    assert seen["copies dropped for want of room"] > 500
    assert seen["leases that had run out when they were needed"] > 50


def test_what_dies_with_an_owner_is_what_it_had_not_told() -> None:
    """That nothing else is lost is looked at in every run."""
    deaths = [Fault(3_000 + 900.0 * number, "kill_owner", {}) for number in range(8)]
    outcome = run(6, 8_000, deaths)
    assert outcome.faults["kill_owner"] >= outcome.seen["owners lost with their changes"] > 4


def test_a_seed_repeats_itself_exactly() -> None:
    first, second = CacheScenario(6, 500), CacheScenario(6, 500)
    assert first.run() == second.run()
    assert first.world.trace == second.world.trace


BITES = {
    "cache_write_does_not_wait_for_copies": ["nobody has an older copy", "who owns a key is alone"],
    "cache_recall_is_not_waited_for": ["nothing old is read"],
    "cache_written_over_its_owner": [
        "who owns a key is alone",
        "an owner's changes reach the log",
        "nobody has an older copy",
        "the directory knows who has copies",
    ],
    "cache_repeat_hides_its_writers_copy": [
        "the directory knows who has copies",
        "nobody has an older copy",
    ],
    "cache_changes_are_given_back_without_their_values": ["an owner's changes reach the log"],
}
"""Those of the known bugs that show soon, and by what: one of these, as the seeds have it."""


@pytest.mark.parametrize("name", BITES)
def test_a_known_bug_is_caught(name: str) -> None:
    assert hunt(MUTANTS[name], seeds=20, innocent_too=False).checker in BITES[name]
