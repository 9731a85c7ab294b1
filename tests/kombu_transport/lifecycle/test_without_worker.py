"""Tests that `get()` raises for a removed task even if no worker is running."""

from concurrent.futures import ThreadPoolExecutor

import pytest
from celery import chord
from celery.exceptions import TaskRevokedError

from broker.actions.queues import queue_status
from broker.actions.queues_as_text import queue_text
from broker.protocol import Content, encode_content, task_key
from kombu_transport import task_state
from kombu_transport.results.removed_tasks import find_removed_tasks
from tests.kombu_transport.lifecycle.support import WAIT_S
from tests.support.cluster import eventually

pytestmark = pytest.mark.slow

WORK = "lifecycle.work"


def test_get_raises_for_removed_tasks(app):
    work = app.signature(WORK)
    chained, joined = (
        (work.clone() | work.clone()).delay(),
        chord([work.clone(), work.clone()], work.clone())(),
    )
    purged = work.clone().delay()
    app.control.purge()
    reasons = {
        purged: "purged by",
        chained: "purged by",
        joined: "purged by",
        app.send_task(WORK, expires=0.01): "expired",
        app.send_task(WORK, expiration=0.01): "expired",
    }

    def error_of(result):
        with pytest.raises(TaskRevokedError) as raised:
            result.get(timeout=WAIT_S)
        return str(raised.value)

    with ThreadPoolExecutor(len(reasons)) as pool:
        for reason, error in zip(reasons.values(), pool.map(error_of, reasons), strict=True):
            assert error.startswith(reason)
    assert purged.state == "REVOKED"


@pytest.mark.parametrize("queue", ["celery.failed", "letters"])
def test_deleted_dead_letter_is_not_reported_as_removed(client, queue):
    """The leader discards purged messages in batches, so the lookup overtakes the last one."""
    client.declare_queue(queue)
    headers = {"task": WORK, "id": "last", "x-death": [{"queue": "celery", "reason": "rejected"}]}
    letter = encode_content(Content({}, headers, b""))
    with client.pipeline() as pipeline:
        for _ in range(5000):
            pipeline.publish(letter, routing_key=queue, options={"key": task_key("other")})
    client.publish(letter, routing_key=queue, options={"key": task_key("last")})
    client.purge_queue(queue)
    assert find_removed_tasks(client, ["last"]) == {}


def test_runnable_tasks_are_not_reported_as_removed(app, client):
    same = {"headers": {"x-deduplication-id": "once"}}
    waiting = [
        app.send_task(WORK),
        app.send_task(WORK, countdown=600, expires=900),
        app.send_task(WORK, **same),
        app.send_task(WORK, **same),
    ]
    expired = app.send_task(WORK, expires=0.01)
    eventually(lambda: task_state(app, expired.id).reason == "expired", WAIT_S, "the expiry")
    ids = [each.id for each in (*waiting, expired)]
    assert find_removed_tasks(client, [*ids, "never sent"]) == {expired.id: "expired"}


def test_queue_show_reports_that_finalization_needs_worker(app, client):
    app.send_task(WORK)
    client.purge_queue("celery")

    def text():
        return queue_text(queue_status(client, "celery"))

    eventually(lambda: "Start a worker to record" in text(), WAIT_S, "the hint")
    assert "This queue is not receiving messages" not in text()
