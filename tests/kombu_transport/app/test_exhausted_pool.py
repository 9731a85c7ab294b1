"""Tests that RaftMQ's own requests do not wait for connections that the application holds."""

import uuid
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from types import SimpleNamespace

import pytest
from celery import Celery

from broker.wire.queues import FAILED_TASKS
from kombu_transport import publish_together, resumable, task_state
from kombu_transport.worker.failures.dead_letters import publish_dead_letter
from raftmq.pytest_plugin import _raftmq_node, raftmq_url, raftmq_worker
from tests.kombu_transport.interruptions.site import WAIT_S, Site
from tests.support.cluster import eventually

__all__ = ["_raftmq_node", "raftmq_url", "raftmq_worker"]

pytestmark = pytest.mark.slow


def exhaust_pool(app, stack):
    while app.pool.limit > len(app.pool._dirty):
        stack.enter_context(app.pool.acquire(block=False))


def without_pool(app, call):
    """Make a call while the pool is exhausted. If it hangs, the pool is released to end it."""
    with ThreadPoolExecutor(1) as threads, ExitStack() as held:
        exhaust_pool(app, held)
        return threads.submit(call).result(WAIT_S / 2)


@pytest.mark.parametrize("pool", ["solo", "threads"])
def test_task_checkpoints_while_it_holds_every_connection(raftmq_worker, pool):
    app = Celery(uuid.uuid4().hex, set_as_current=False)

    @resumable(app.task, bind=True, name="export", shared=False)
    def export(self):
        with ExitStack() as held:
            exhaust_pool(app, held)
            self.checkpoint(1, done=1, total=2)
            return task_state(app, self.request.id).progress.done

    raftmq_worker(app, pool=pool)
    assert export.delay().get(WAIT_S) == 1


@pytest.fixture
def site(tmp_path):
    with Site(tmp_path) as made:
        yield made.start()


def test_task_state_is_read_without_pool(site):
    app = site.producer()
    assert without_pool(app, lambda: task_state(app, "absent")).state == "UNKNOWN"


def test_dead_letter_is_published_without_pool(site):
    app = site.producer()
    app.send_task("mail")
    with app.connection_for_read() as connection:
        message = connection.default_channel.basic_get("celery", no_ack=True)
        message.delivery_info.setdefault("consumer_tag", "")
        request = SimpleNamespace(app=app, message=message, raftmq=SimpleNamespace())
        without_pool(app, lambda: publish_dead_letter(request))
    assert site.cluster.queue(FAILED_TASKS).ready == 1


def test_block_republishes_without_pool(site):
    app = site.producer(proxied=True)

    def send(producer):
        with publish_together(app):
            app.send_task("mail", producer=producer)
            site.stall()
            app.send_task("mail", producer=producer)
            site.end_session(producer.connection.connection.broker.session)
            site.cut()
            site.restore()

    with app.connection_for_write() as connection:
        without_pool(app, lambda: send(app.amqp.Producer(connection)))
    eventually(lambda: site.cluster.queue("celery").ready == 2, WAIT_S, "both tasks")
