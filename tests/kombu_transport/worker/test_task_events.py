"""Tests that a worker does not wait for its task events, which use a link of their own."""

import pytest
from celery.events import get_exchange
from kombu import Queue

from tests.kombu_transport.results.support import app_on_cluster, worker_of
from tests.support import results_app as tasks
from tests.support.link import Link


@pytest.mark.slow
def test_worker_continues_while_task_events_are_unconfirmed(single, connection, tmp_path):
    quiet = ("--task-events", "--without-heartbeat", "--without-gossip")
    with (
        Link(single.nodes[0].address) as link,
        app_on_cluster(single.url) as app,
        connection.SimpleQueue(Queue("events", get_exchange(connection), "task.#")) as events,
    ):
        settings = {"broker_write_url": f"raftmq://{link.address}//"}
        queue, received = app.conf.task_default_queue, []
        with worker_of(single.url, tmp_path, queue, arguments=quiet, configuration=settings):
            ids = []
            for number in range(4):
                result = tasks.add.delay(number, 1)
                assert result.get(timeout=30) == number + 1
                ids.append(result.id)
                if not number:  # the first event declares its exchange
                    received += events.get(timeout=30).payload
                    link.stall()
            link.restore()
            while len(received) < 12:
                received += events.get(timeout=30).payload
    for id in ids:
        kinds = {each["type"] for each in received if each["uuid"] == id}
        assert kinds == {"task-received", "task-started", "task-succeeded"}
