"""Tests the tasks that no worker receives: unroutable ones, and removed ones that are polled."""

import time
from contextlib import suppress

import pytest
from celery import chain, group
from celery.exceptions import TaskRevokedError
from celery.exceptions import TimeoutError as StillPending
from kombu import Exchange, Queue
from kombu.common import Broadcast
from kombu.exceptions import OperationalError

from broker.errors import NoRoute
from broker.services.queues.unroutable import BOUNDS
from broker.tasks.selection import redrive
from broker.wire.queues import UNROUTABLE_TASKS
from kombu_transport import task_state
from kombu_transport.errors import BrokerRefused
from kombu_transport.results import removed_tasks
from tests.kombu_transport.interruptions.site import call
from tests.support.cluster import eventually

pytestmark = pytest.mark.slow


@pytest.fixture
def app(site):
    feeds = Queue("feeds", Exchange("tasks", "topic"), routing_key="feed.#")
    return site.start().producer(task_queues=[feeds, Broadcast("all")])


def test_deleted_queue_of_named_exchange_is_redeclared(site, app):
    task = call(app, "early").set(queue="feeds", routing_key="feed.a")
    task.delay()
    for workflow, count in ((task, 1), (group([task] * 3, app=app), 3)):
        site.client.delete_queue("feeds")
        workflow.apply_async(retry=False)
        assert site.cluster.queue("feeds").ready == count


def test_unroutable_task_is_kept_reported_and_redriven(site, app):
    result = app.send_task("early", queue="feeds", routing_key="feeds.a", countdown=60)
    assert task_state(app, result.id).state == "DEAD"
    node = site.cluster.nodes[0]
    eventually(lambda: b"1 task matched no binding" in node.http("/overview")[1], 20, "a warning")
    send_back, kept = (
        redrive(site.client, UNROUTABLE_TASKS),
        site.client.browse(UNROUTABLE_TASKS).messages,
    )
    assert list(send_back(kept).skipped.values()) == [1]
    site.client.bind_queue("feeds", "tasks", "feeds.*")
    assert not send_back(kept).skipped
    eventually(lambda: site.cluster.queue("feeds").ready == 1, 10, "the redriven task")


def test_only_plain_unroutable_tasks_are_kept(site, app):
    site.client.declare_exchange("all", "fanout", durable=True)
    app.send_task("early", queue="all")
    with pytest.raises(BrokerRefused, match="no queue matches"):
        app.send_task("early", queue="feeds", routing_key="typo", mandatory=True)
    site.client.publish(b"not a task", "tasks", "typo")
    assert [each["name"] for each in site.client.inspect("queues")] == ["feeds"]


def test_full_queue_of_unroutable_tasks_rejects_new_ones(site, app):
    task = call(app, "early").set(queue="feeds", routing_key="typo")
    oldest = task.delay()
    with site.client.pipeline() as pipeline:
        for key in range(1, BOUNDS["x-max-length"]):
            pipeline.publish(b"task", "tasks", "typo", options={"key": key})
    for workflow in (task, group([task] * 2, app=app)):
        with pytest.raises(OperationalError, match=UNROUTABLE_TASKS):
            workflow.delay()
    assert site.cluster.queue(UNROUTABLE_TASKS).ready == BOUNDS["x-max-length"]
    assert site.client.find_tasks([oldest.id])[oldest.id]


def test_client_reports_unroutable_message_except_on_fanout_and_topic_exchanges(site):
    client = site.start().client
    for kind in ("direct", "headers", "fanout", "topic"):
        client.declare_exchange(kind, kind)
    for exchange in ("", "direct", "headers"):
        with pytest.raises(NoRoute):
            client.publish(b"order", exchange, "typo")
        with pytest.raises(NoRoute), client.pipeline() as pipeline:
            pipeline.publish(b"order", exchange, "typo")
        client.publish(b"order", exchange, "typo", mandatory=False)
    for exchange in ("fanout", "topic"):
        client.publish(b"news", exchange, "typo")
        with pytest.raises(NoRoute):
            client.publish(b"news", exchange, "typo", mandatory=True)


def short_get(result):
    with suppress(StillPending):
        return isinstance(result.get(timeout=0.2, propagate=False), TaskRevokedError)


@pytest.mark.parametrize(
    "poll", [lambda each: each.state == "REVOKED", short_get], ids=["state", "get"]
)
def test_polling_sees_removed_tasks_without_workers(site, app, poll):
    purged = app.send_task("early", queue="purged").id
    expired = app.send_task("early", queue="idle", expires=0.1).id
    waiting = app.send_task("early", queue="idle")
    site.client.purge_queue("purged")
    for id in (purged, expired):
        eventually(lambda task=id: poll(app.AsyncResult(task)), 10, "a final state")
    assert waiting.state == "PENDING"


@pytest.mark.parametrize("kind", [group, chain])
def test_polling_sees_purged_workflow(site, app, kind):
    result = kind([call(app, "early", n).set(queue="idle") for n in range(50)], app=app).delay()
    site.client.purge_queue("idle")
    eventually(result.ready, 10, "a final state")


def test_polling_causes_at_most_one_lookup_per_second(app, monkeypatch):
    lookups, find = [], removed_tasks.find_removed_tasks
    monkeypatch.setattr(
        removed_tasks, "find_removed_tasks", lambda *args: lookups.append(1) or find(*args)
    )
    began = time.monotonic()
    assert not any(app.AsyncResult(str(number)).ready() for number in range(200))
    assert 1 <= len(lookups) <= 1 + time.monotonic() - began
