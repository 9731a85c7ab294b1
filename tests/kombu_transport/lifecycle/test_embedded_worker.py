"""A worker in this process has the whole lifecycle. The worker's mutants run against this."""

from __future__ import annotations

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
"""The broker must know by then that a task runs."""


def is_known_to_run(url: str) -> bool:
    """A task that waits until the broker knows that it is running."""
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

    @signals.task_revoked.connect  # by a weak reference, so it ends with the test
    def note(request: Any, **_: object) -> None:
        revoked.append(request.id)

    start_worker()
    with pytest.raises(WorkerLostError):
        lost.get(timeout=WAIT_S)
    eventually(lambda: revoked == [purged.id], WAIT_S, "the signal")
    assert isinstance(purged.result, TaskRevokedError)
    assert task.delay(url).get(timeout=WAIT_S + KNOWN_S)
    eventually(lambda: not client.browse("celery", "checked_out").messages, WAIT_S, "no task left")


def test_active_queues_show_only_the_arguments_of_the_application(app, start_worker) -> None:
    start_worker()
    (queues,) = app.control.inspect(timeout=WAIT_S, limit=1).active_queues().values()
    assert [(queue["name"], queue["consumer_arguments"]) for queue in queues] == [("celery", None)]
