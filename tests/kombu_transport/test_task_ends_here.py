"""Every task gets an end from a worker in this process, so that known bugs can be put into it."""

from __future__ import annotations

import time
import uuid
from collections.abc import Iterator
from typing import Any

import pytest
from billiard.exceptions import WorkerLostError
from celery import Celery, signals
from celery.contrib.testing.worker import start_worker
from celery.exceptions import TaskRevokedError

from broker.client import Client
from broker.client.queues.deliveries import Delivery
from kombu_transport.task_ends import follow_tasks
from tests.cluster import Cluster, eventually
from tests.entry_points import found_in_this_process

pytestmark = pytest.mark.slow

KNOWN_S = 5.0
"""The broker must know by then that a task runs."""


@pytest.fixture
def app(single: Cluster, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Celery]:
    """An application with a queue of its own."""
    name = f"here-{uuid.uuid4().hex}"
    with (
        found_in_this_process(tmp_path_factory.mktemp("installed")),
        Celery("here", broker=single.url, backend=single.url, set_as_current=False) as app,
    ):
        app.conf.update(task_default_queue=name, worker_enable_remote_control=False)
        app.task(is_known_to_run, name="is_known_to_run")
        yield app
        with app.connection_for_write() as connection:
            connection.default_channel.queue_delete(name)


def is_known_to_run(url: str, queue: str) -> bool:
    """A task that waits until the broker knows that somebody runs it."""
    end = time.monotonic() + KNOWN_S
    with Client(url) as client:
        while time.monotonic() < end:
            if any(each.running for each in client.browse(queue, state="checked_out").messages):
                return True
            time.sleep(0.05)
    return False


def begin_and_leave(cluster: Cluster, queue: str) -> None:
    """As a worker that begins a task and goes away."""
    got: list[Delivery] = []
    with Client(cluster.url) as client:
        channel = client.channel()
        channel.consume(queue, on_delivery=got.append)
        assert client.dispatch(timeout=10)
        assert got[0].message.may_begin
        channel.begin(got[0])


def test_a_task_ends_whether_its_worker_is_lost_or_not(single: Cluster, app: Celery) -> None:
    queue = app.conf.task_default_queue
    task = app.tasks["is_known_to_run"]
    purged = task.delay(single.url, queue)
    app.control.purge()
    lost = task.delay(single.url, queue)
    begin_and_leave(single, queue)
    follow_tasks(app)
    revoked: list[str] = []

    @signals.task_revoked.connect  # by a weak reference, so it ends with the test
    def note(request: Any, **_: object) -> None:
        revoked.append(request.id)

    with start_worker(app, pool="solo", perform_ping_check=False, shutdown_timeout=30):
        with pytest.raises(WorkerLostError):
            lost.get(timeout=10)
        with pytest.raises(TaskRevokedError, match="purged"):
            purged.get(timeout=10)
        assert task.delay(single.url, queue).get(timeout=10 + KNOWN_S)
        eventually(lambda: single.queue(queue).checked_out == 0, 20, "no task left")
    assert revoked == [purged.id]
