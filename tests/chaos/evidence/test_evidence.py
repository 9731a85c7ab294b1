"""Tests for the violations that `make evidence` detects, and for its report."""

from collections import Counter
from pathlib import Path

import pytest

from tests.chaos.evidence.page import duration, page
from tests.chaos.evidence.runner import run_workload
from tests.chaos.evidence.tasks import check_deliveries, run
from tests.chaos.evidence.workloads import WORKLOADS, Results, histories, plan_rounds
from tests.chaos.histories.calls import Call, CallType


def test_checker_detects_lost_and_duplicated_tasks() -> None:
    assert check_deliveries([1, 2], [(1, False), (2, False), (3, False)]) == []
    assert check_deliveries([1], [(1, True), (1, False), (1, True)]) == []
    assert check_deliveries([1, 2], [(2, False)]) == ["task 1 was confirmed and never ran"]
    assert check_deliveries([1], [(1, False), (1, False)]) == [
        "task 1 ran twice without being marked as redelivered"
    ]


@pytest.mark.long
def test_tasks_survive_faults(tmp_path: Path) -> None:
    report = run(tmp_path, seconds=25, seed=4)
    assert report.violations == []
    assert report.confirmed > 100
    assert report.faults.total() > 3


def found(**changes: list[str]) -> dict[str, Results]:
    kinds = {
        "Celery tasks": Results(120, 900, repeated=3, faults=Counter({"nodes killed": 2})),
        "Celery results": Results(120, 45),
        "Celery features": Results(
            faults=Counter({"disks wiped": 0}), resumable=Counter(tasks=9, resumptions=4)
        ),
        "Celery workflows": Results(0, 72),
        "locks": Results(120, 1234, faults=Counter({"nodes killed": 1})),
        "cache": Results(120, 567, seeds=[1, 2, 3, 7]),
        "simulation": Results(7200, 89, faults=Counter({"slow_disk": 5}), seeds=[8, 9]),
    }
    for name, violations in changes.items():
        kinds[name].violations = violations
    return kinds


def test_report_sums_workload_results() -> None:
    text = page(found(), operations=77)
    assert "**no violations in 8 minutes of faults.**" in text
    assert "| locks | 2 minutes | 1,234 calls | 0 |" in text
    assert "| Celery workflows | 0 seconds | 72 workflows | 0 |" in text
    assert "| simulation | 2.0 hours (simulated) | 89 calls | 0 |" in text
    assert "| nodes killed | 3 |" in text
    assert "| disks wiped | 0 |" in text
    assert "9 resumable tasks continued from a task checkpoint 4 times" in text
    assert "It injected 5 faults" in text
    assert "The real processes used seeds 1-3, 7." in text
    assert "The simulation used seeds 8-9 at every level." in text


def test_100_minutes_give_the_features_an_hour_and_run_every_workflow_variant() -> None:
    features = {"Celery features": 300}
    main = features | {"Celery workflows": 300}
    everything = dict.fromkeys(WORKLOADS, 100) | main
    assert plan_rounds(100 * 60) == [everything] * 3 + [main] + [features] * 8


def test_report_lists_violations() -> None:
    text = page(found(locks=["a token is given once: 5"]), operations=77)
    assert "**1 violation in 8 minutes of faults.**" in text
    assert "| locks | 2 minutes | 1,234 calls | 1 |" in text
    assert "- a token is given once: 5" in text


def test_workload_that_cannot_finish_counts_as_violation(monkeypatch, tmp_path) -> None:
    def unrecovered(*arguments):
        raise TimeoutError("no leader")

    monkeypatch.setitem(WORKLOADS, "locks", unrecovered)
    monkeypatch.setattr("tempfile.tempdir", str(tmp_path))
    results = run_workload("locks", 120, 1)
    assert results.violations == ["locks did not finish: TimeoutError('no leader')"]
    assert results.seconds == 0
    assert "in unrecovered" in next(tmp_path.glob("*/output")).read_text()


def test_duration_uses_a_readable_unit() -> None:
    assert [duration(each) for each in (90, 2700, 28_800)] == [
        "90 seconds",
        "45 minutes",
        "8.0 hours",
    ]


def test_histories_exclude_volatile_keys_and_counters() -> None:
    put = Call(CallType.PUT, "kept/t0", "a", 1, 2, True, "x")
    others = [put._replace(key="volatile/t0"), Call(CallType.COUNT, "kept/n0", "a", 3, 4, True, 1)]
    assert list(histories([put, *others])) == ["t0"]
