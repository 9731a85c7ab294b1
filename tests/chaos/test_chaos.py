"""Short chaos runs. `make chaos` runs longer, larger ones."""

from itertools import count
from pathlib import Path

import pytest

from tests.chaos.run import run
from tests.chaos.tasks.options import BACKENDS, Options
from tests.chaos.tasks.run import run as run_tasks
from tests.chaos.tasks.workers import SLOTS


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


def check_tasks(folder: Path, options: Options, seconds: float) -> None:
    report = run_tasks(folder, options, seconds=seconds, per_s=8)
    print("\n".join(report.lines()))
    assert not report.violations
    assert report.kept, "the faults hit running tasks"


@pytest.mark.slow
@pytest.mark.long
@pytest.mark.timeout(600)
def test_every_task_is_finalized_while_workers_and_nodes_are_killed(tmp_path: Path) -> None:
    check_tasks(tmp_path, Options(pool="prefork", grace=2), seconds=0)


@pytest.mark.slow
@pytest.mark.long
@pytest.mark.timeout(900)
@pytest.mark.parametrize("backend", BACKENDS)
@pytest.mark.parametrize("pool", SLOTS)
def test_killed_task_is_neither_lost_nor_repeated(tmp_path: Path, pool: str, backend: str) -> None:
    check_tasks(tmp_path, Options(pool=pool, backend=backend, grace=4), seconds=60)
