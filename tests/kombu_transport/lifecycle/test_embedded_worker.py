"""Tests of the task lifecycle in an in-process worker. Mutation testing runs them too."""

import time
from typing import Any

import pytest
from billiard.exceptions import WorkerLostError
from celery import signals
from celery.exceptions import TaskRevokedError

from broker.client import Client
from tests.kombu_transport.lifecycle.support import WAIT_S, lose_next_task
from tests.support.cluster import eventually

pytestmark = pytest.mark.slow

KNOWN_S = 15.0
"""Maximum time for the broker to mark a started task as running."""


def is_known_to_run(url: str) -> bool:
    """Wait, as a task, until the broker marks a task as running. Return False on timeout."""
    end = time.monotonic() + KNOWN_S
    with Client(url) as client:
        while time.monotonic() < end:
            if any(each.running for each in client.browse("celery", state="checked_out").messages):
                return True
            time.sleep(0.05)
    return False


def test_embedded_worker_tracks_and_finalizes_tasks(app, url, client, start_worker) -> None:
    task = app.task(is_known_to_run, name="is_known_to_run", shared=False)
    purged = task.delay(url)
    app.control.purge()
    lost = task.delay(url)
    lose_next_task(url)
    revoked: list[str] = []

    @signals.task_revoked.connect  # a weak reference, so it is disconnected after the test
    def note(request: Any, **_: object) -> None:
        revoked.append(request.id)

    start_worker()
    with pytest.raises(WorkerLostError):
        lost.get(timeout=WAIT_S)
    eventually(lambda: revoked == [purged.id], WAIT_S, "the signal")
    assert isinstance(purged.result, TaskRevokedError)
    assert task.delay(url).get(timeout=WAIT_S + KNOWN_S)
    eventually(lambda: not client.browse("celery", "checked_out").messages, WAIT_S, "no task left")


def test_active_queues_hides_internal_consumer_arguments(app, start_worker) -> None:
    start_worker()
    (queues,) = app.control.inspect(timeout=WAIT_S, limit=1).active_queues().values()
    assert [(queue["name"], queue["consumer_arguments"]) for queue in queues] == [("celery", None)]
