"""A 20-second cache chaos run. `make chaos NAME=cache` runs ten minutes with more processes."""

from itertools import count
from pathlib import Path

import pytest

from tests.chaos.cache.run import checkable_until, run
from tests.chaos.histories.call_search import check_calls
from tests.chaos.histories.calls import Call, CallType


@pytest.mark.slow
@pytest.mark.timeout(300)
def test_no_stale_reads_while_nodes_and_clients_are_killed_and_stopped(
    tmp_path: Path,
) -> None:
    calls = faults = 0
    for seed in count(4):  # a slow machine needs more than one round
        folder = tmp_path / str(seed)
        report = run(folder, seconds=20, processes=6, threads=2, seed=seed, think_s=0.03)
        print("\n".join(report.lines()))
        assert not report.violations
        calls += report.verdict.calls
        faults += sum(report.faults.values())
        if calls > 1000 and faults > 3:
            break


@pytest.mark.parametrize(("is_done", "over", "violations"), [(False, "a", 0), (True, "z", 1)])
def test_volatile_compare_and_set_may_fail_spuriously_but_never_wrongly_succeed(
    is_done, over, violations
):
    calls = [
        Call(CallType.PUT, "volatile/t0", "first", 1, 2, done=True, value="a"),
        Call(CallType.ADD, "volatile/t0", "second", 3, 4, done=False, value="b"),  # the new owner
        Call(CallType.REPLACE, "volatile/t0", "first", 5, 6, done=is_done, value="c", over=over),
    ]
    assert len(check_calls(checkable_until(10, calls)).objections) == violations
