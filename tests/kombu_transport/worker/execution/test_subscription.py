"""Tests that a worker takes no tasks until its `worker_ready` handlers have returned."""

import pytest

from tests.support.celery_app import record
from tests.support.celery_worker import Worker, lines_of, send
from tests.support.cluster import eventually

pytestmark = pytest.mark.slow


@pytest.mark.parametrize("pool", ["prefork", "gevent"])  # Celery has a loop for each
def test_worker_holds_no_task_during_ready_handler(single, tmp_path, pool):
    model, lines = tmp_path / "model", tmp_path / "lines"
    send(single.url, record, str(lines), 1, queue=pool)
    with Worker(
        single.url,
        tmp_path,
        pool=pool,
        queue=pool,
        arguments=("--include", "tests.kombu_transport.worker.slow_start"),
        environment={"MODEL_FILE": str(model)},
    ) as loading:
        eventually(model.with_suffix(".loading").exists, 60, "the handler to start")
        with Worker(single.url, tmp_path, name="idle", queue=pool):
            eventually(lambda: lines_of(lines), 30, "the other worker to run the task")
        model.touch()
        loading.wait_ready()
        send(single.url, record, str(lines), 2, queue=pool)
        eventually(lambda: ["2", "w1@test"] in lines_of(lines), 30, "the second task")
    assert lines_of(lines)[0] == ["1", "idle@test"]
