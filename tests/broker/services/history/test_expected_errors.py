"""Tests of how a cluster counts expected errors."""

import pytest
from msgspec.structs import astuple

from broker.health.task_checks import failing_share
from broker.services.history.shard_status import snapshot_status
from broker.tasks.model.expected_errors import as_failure
from broker.wire.task_ends import EndState, RunReport, encode_end
from broker.wire.tasks import TaskFilter
from tests.broker.services.history.task_cluster import TaskCluster, end

SOLD_OUT = end(state=EndState.EXPECTED, error="SoldOut")
FLAGGED = RunReport(*astuple(as_failure(SOLD_OUT)), is_expected=True)  #: as 0.5.0 reports it


@pytest.mark.parametrize(
    ("expected", "failed", "share"), [(600, 0, 0), (600, 10, 0), (30, 10, 0.25)]
)
@pytest.mark.parametrize("report", [SOLD_OUT, FLAGGED], ids=["state", "flag"])
def test_expected_errors_count_as_healthy_runs(report, expected, failed, share):
    cluster = TaskCluster()
    worker = cluster.worker()
    worker.run([encode_end(report)] * expected + [end(state=EndState.FAILURE)] * failed)
    (task,) = snapshot_status(cluster.leader_replica(1), cluster.unix_ms)().tasks
    assert (task.states["expected"], task.states["failure"]) == (expected, failed)
    assert failing_share(task, cluster.unix_ms) == share
    assert sum(each.count for each in worker.tasks.failures()) == failed
    (cause,) = worker.tasks.failures(TaskFilter(states=(EndState.EXPECTED,)))
    assert (cause.error, cause.count) == ("SoldOut", expected)
