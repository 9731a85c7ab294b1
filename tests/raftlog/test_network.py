"""Tests for Raft safety and eventual progress on simulated faulty networks."""

import pytest

from tests.raftlog.network import run
from tests.simulation.slices import SLICES

STEPS = 4000


@pytest.mark.parametrize("seed", [100134, 100274, 100369, 101296, 200132, 200558])
def test_regression_seeds_pass(seed: int) -> None:
    run(seed, 6000, swarm=False)


def test_deposed_leader_may_lack_entries_that_a_later_leader_commits() -> None:
    run(608, 4000)


@pytest.mark.slow
@pytest.mark.parametrize("half", [0, 1])
def test_group_is_safe_and_live_on_faulty_network(half: int) -> None:
    committed = answered = 0
    for seed in SLICES["group"][half::2]:
        network = run(seed, STEPS)
        committed += len(network.checker.committed)
        answered += network.answered
    # Despite the faults, enough must succeed for the checks to be meaningful.
    assert committed > 300
    assert answered > 50
