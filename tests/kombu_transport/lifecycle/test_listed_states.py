"""Tests for the states in which the task list shows a real worker's tasks."""

import pytest

from broker.actions.tasks.list_tasks import ListTasks
from kombu_transport.worker.monitoring.report import connection_of, worker_info
from tests.kombu_transport.lifecycle.support import WAIT_S
from tests.support.cluster import eventually

pytestmark = pytest.mark.slow


def test_tasks_behind_celery_rate_limit_are_not_running(app, client, start_worker):
    @app.task(name="limited", rate_limit="1/h", shared=False)
    def limited():
        pass

    consumer = start_worker().consumer
    first, *_ = (limited.delay() for _ in range(2))
    first.get(timeout=WAIT_S)

    def is_only_reserved():
        # A worker in a thread does not repeat its report.
        connection_of(consumer).broker.describe_nowait(worker_info(consumer))
        page = ListTasks(state="queued", counts=True).act(client)
        return [task.detail for task in page.tasks] == ["reserved"] and not page.counts.running

    eventually(is_only_reserved, WAIT_S, "the second task to be reserved, and none to run")
