"""Tests a chain with stock settings whose step is lost between sending the next and its result."""

from collections import Counter

import pytest
from billiard.exceptions import WorkerLostError

from broker.wire.queues import LOST_TASKS
from tests.kombu_transport.interruptions.crashes import FAST, SHORT, crash
from tests.kombu_transport.interruptions.site import WAIT_S, call
from tests.kombu_transport.lifecycle.support import history_of
from tests.support.cluster import eventually

pytestmark = pytest.mark.slow


def workflow_of(app, *outcomes):
    first = call(app, "early charge", "x", *outcomes).set(queue="first")
    return first | app.signature("after") | app.signature("after")


def is_kept(site, task_id):
    return LOST_TASKS in [each.queue for each in site.client.find_tasks([task_id])[task_id]]


@pytest.mark.parametrize("results", ["raftmq", "redis"], indirect=True)
def test_success_is_recovered_from_the_queued_step(site, results):
    app = site.start().producer()
    site.client.declare_queue("celery")
    site.worker(queue="first", settings=FAST)
    crash(site, "after", "after", "process")
    result = workflow_of(app, "return").delay()
    first = result.parent.parent
    assert first.get(timeout=WAIT_S) == "x"
    site.worker("w2", pool="solo")
    assert result.get(timeout=WAIT_S) == "after-after-x"
    assert (history_of(site.client, first.id, 1), is_kept(site, first.id)) == (["success"], False)
    assert site.runs() == Counter(["x", "after-x", "after-after-x"])


def test_success_is_not_kept_although_its_value_is_lost(site):
    app = site.start().producer()
    site.worker(queue="first", options=SHORT)
    site.worker("w2", pool="solo")
    crash(site, "after", "after", "worker")
    workflow = workflow_of(app, "return")
    workflow.tasks[2].set(queue="unconsumed")
    result = workflow.delay()
    first = result.parent.parent
    history_of(site.client, result.parent.id, 1)
    site.worker("w3", pool="solo", queue="first")
    assert (history_of(site.client, first.id, 1), is_kept(site, first.id)) == (["success"], False)
    assert isinstance(first.result, WorkerLostError)
    assert (result.parent.result, result.state) == ("after-x", "PENDING")


def test_step_of_another_call_with_the_same_ids_proves_nothing(site):
    app = site.start().producer()
    workflow = workflow_of(app, "return", "crash")
    first = workflow.freeze().parent.parent
    for _ in range(2):
        workflow.delay()
    site.worker(queue="first", settings={**FAST, "task_ignore_result": True})
    eventually(lambda: is_kept(site, first.id), WAIT_S, "the second call to be kept")
