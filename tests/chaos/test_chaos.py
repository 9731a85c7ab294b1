"""Short chaos runs. `make chaos-locks` and `make chaos-tasks` run longer, larger ones."""

from __future__ import annotations

from itertools import count
from pathlib import Path

import pytest

from tests.chaos.run import run
from tests.chaos.tasks.run import run as run_tasks


@pytest.mark.slow
@pytest.mark.timeout(300)
def test_locks_stay_safe_while_nodes_and_holders_are_killed_and_stopped(tmp_path: Path) -> None:
    operations = faults = 0
    for seed in count(3):  # a slow machine needs more than one round
        folder = tmp_path / str(seed)
        report = run(folder, seconds=25, processes=4, clients=16, seed=seed, think_s=0.15)
        print("\n".join(report.lines()))
        assert not report.violations
        assert not report.verdict.undecided
        operations += report.verdict.operations
        faults += sum(report.faults.values())
        if operations > 500 and faults > 5:
            break


@pytest.mark.slow
@pytest.mark.timeout(300)
@pytest.mark.long
def test_every_task_is_finalized_while_workers_and_nodes_are_killed(tmp_path: Path) -> None:
    finished = killed = 0
    for seed in count(3):  # a slow machine needs more than one round
        report = run_tasks(tmp_path / str(seed), seconds=30, per_s=8, seed=seed)
        print("\n".join(report.lines()))
        assert not report.violations
        finished += sum(report.ends.values())
        killed += report.faults["workers killed"]
        if finished > 50 and killed > 2:
            break
