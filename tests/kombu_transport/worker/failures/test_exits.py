"""Tests that a task whose process exits counts as lost, however billiard reports the exit."""

import pytest
from billiard.exceptions import WorkerLostError
from celery import Celery

from broker.client import Client, TaskFilter
from broker.wire.queues import FAILED_TASKS
from tests.support.celery_worker import Worker
from tests.support.cluster import eventually

pytestmark = pytest.mark.slow

APP = "tests.kombu_transport.worker.failing_app"


def test_task_that_exits_is_repeated_or_kept(single, tmp_path):
    url = f"raftmq://{single.nodes[0].address}/exits"
    with (
        Worker(url, tmp_path, application=APP, concurrency=4),
        Celery(broker=url, backend=url, set_as_current=False) as app,
        Client(url) as client,
    ):
        late = [
            app.send_task(f"{APP}.leave", [str(tmp_path / how), how, 1])
            for how in ("exit", "interrupt", "signal")
        ]
        early = app.send_task("leave_early", [str(tmp_path / "early"), "exit", 1])
        assert [each.get(60) for each in late] == ["stayed"] * 3
        with pytest.raises(WorkerLostError, match="exitcode 3"):
            early.get(60)

        def states(result):
            return [run.state for run in client.tasks.runs(TaskFilter(task_id=result.id))]

        expected = [["success", "crashed"]] * 3 + [["lost"]]
        eventually(lambda: list(map(states, [*late, early])) == expected, 30, "the history")
        assert [each.task_id for each in client.browse(FAILED_TASKS).messages] == [early.id]
