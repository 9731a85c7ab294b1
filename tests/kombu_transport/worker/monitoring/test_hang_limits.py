"""Tests of how long a run may take before it is reported as hung."""

import pytest

from broker.tasks.model.headers import build_run_record
from broker.wire.task_counts import TaskCounts
from broker.wire.task_ends import UNKNOWN, EndState
from kombu_transport.worker.monitoring.hang_limits import Usual, usual_of


@pytest.mark.parametrize(
    ("succeeded", "p95_s", "limit_s"),
    [
        (20, 0.01, 60),
        (20, 30.0, 600),
        (19, 0.01, 600),
        (5, 0.01, 600),
        (4, 0.01, 6 * 3600),
        (0, None, 6 * 3600),
        (1, 7200.0, 40 * 3600),
    ],
)
def test_limit_is_higher_for_task_with_few_successful_runs(succeeded, p95_s, limit_s):
    assert Usual(succeeded, p95_s).limit_s(60) == limit_s


@pytest.mark.parametrize(
    ("succeeded", "ran_s", "kept_s"),
    [(20, 599, 6 * 3600), (20, 600, 1800), (19, 599, 1800)],
)
def test_statistics_are_reread_rarely_for_normal_run_of_frequent_task(succeeded, ran_s, kept_s):
    assert Usual(succeeded, 30.0).kept_s(ran_s, 60) == kept_s


def test_usual_run_time_ignores_terminated_and_unstarted_runs():
    counts = TaskCounts()
    for times, state, ran_us in (
        (18, EndState.SUCCESS, 1_000),
        (2, EndState.SUCCESS, 1_000_000),
        (5, EndState.REVOKED, 600_000_000),
        (50, EndState.REVOKED, UNKNOWN),
    ):
        for _ in range(times):
            counts.count(build_run_record({"id": "1", "task": "t"}, state, 1, "w", ran_us), 1)
    assert usual_of(counts) == (20, pytest.approx(1, rel=0.125))
    assert usual_of(TaskCounts()) == (0, None)
    for _ in range(15):  # these have ended by themselves
        counts.count(build_run_record({"id": "1", "task": "t"}, EndState.RETRY, 1, "w", 9), 1, True)
    assert usual_of(counts) == (20, pytest.approx(1, rel=0.125))
