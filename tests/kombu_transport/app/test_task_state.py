"""Tests of `task_state()` at each stage of a task's lifecycle."""

import time
from pathlib import Path
from typing import Any

import pytest

from kombu_transport import task_state
from tests.kombu_transport.results.support import app_on_cluster, worker_of
from tests.support import results_app as tasks
from tests.support.celery_worker import lines_of
from tests.support.cluster import Cluster, eventually
from tests.support.entry_points import entry_points_installed

pytestmark = pytest.mark.slow


def test_task_state_follows_task_lifecycle(triple: Cluster, tmp_path: Path) -> None:
    path = tmp_path / "lines"
    with entry_points_installed(tmp_path / "installed"), app_on_cluster(triple.url) as app:
        queue = app.conf.task_default_queue
        assert task_state(app, "never sent").state == "UNKNOWN"
        queued = tasks.hang_once.delay(str(path), 1)
        eta = tasks.add.apply_async((1, 2), countdown=3600)

        def state(result: Any) -> Any:
            return task_state(app, result.id)

        seen = state(queued)
        assert (seen.state, seen.queue, seen.name) == ("QUEUED", queue, tasks.hang_once.name)
        assert seen.result_state == "PENDING"
        seen = state(eta)
        assert seen.state == "SCHEDULED"
        assert 3500 < seen.due.timestamp() - time.time() <= 3600
        with worker_of(
            triple.url, tmp_path, queue, name="holds", arguments=("--raftmq-report",)
        ) as worker:
            eventually(lambda: lines_of(path), 30, "the task runs")
            seen = state(queued)
            assert seen.state in ("CHECKED_OUT", "STARTED") and seen.deliveries == 1
            assert abs(seen.since.timestamp() - time.time()) < 30
            eventually(lambda: state(queued).state == "STARTED", 30, "the worker's report")
            assert state(queued).worker == "holds@test"
            worker.kill()
        with worker_of(triple.url, tmp_path, queue, name="ends", pool="solo"):
            assert queued.get(timeout=30) == 1
        assert state(queued).state == "SUCCESS"
        app.backend.client.open()
        with app.connection() as connection:
            connection.default_channel.queue_delete(queue)
        assert state(eta).state == "REVOKED"
