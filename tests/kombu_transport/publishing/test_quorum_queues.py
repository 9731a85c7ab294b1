"""Tests that Celery's native delayed delivery for quorum queues is disabled on RaftMQ."""

import time
import uuid
from types import SimpleNamespace

import pytest
from celery import Celery
from celery.utils import quorum_queues
from celery.worker.consumer.delayed_delivery import DelayedDelivery
from kombu import Exchange, Queue

from kombu_transport.publishing import quorum_queues as delays
from tests.support.cluster import Cluster

COUNTDOWN_S = 3.0

pytestmark = pytest.mark.slow


@pytest.fixture
def app(triple: Cluster) -> Celery:
    name = f"quorum-{uuid.uuid4().hex}"
    app = Celery("tests", broker=triple.url, set_as_current=False)
    app.conf.update(
        task_ignore_result=True,
        task_default_queue=name,
        task_queues=[
            Queue(
                name,
                Exchange(name, type="topic"),
                routing_key=name,
                queue_arguments={"x-queue-type": "quorum"},
            )
        ],
        broker_transport_options={"eta_lead": 0},
    )
    return app


@pytest.mark.timing
def test_countdown_is_not_applied_twice(app: Celery) -> None:
    name = app.conf.task_default_queue
    began = time.monotonic()
    app.send_task("anything", countdown=COUNTDOWN_S)
    with (
        app.connection_for_read() as connection,
        connection.SimpleQueue(app.amqp.queues[name]) as queue,
    ):
        message = queue.get(timeout=COUNTDOWN_S * 3)
        took = time.monotonic() - began
        message.ack()
    assert COUNTDOWN_S - 0.5 < took < COUNTDOWN_S * 2
    assert message.delivery_info["exchange"] == name


def test_worker_declares_no_delay_queues(app: Celery) -> None:
    assert not DelayedDelivery.include_if(None, SimpleNamespace(app=app))


def test_other_brokers_keep_quorum_queue_detection(app: Celery) -> None:
    assert app.connection_for_read().transport.driver_type == "amqp"
    found, name = quorum_queues.detect_quorum_queues(app, "amqp")
    assert found and name == app.conf.task_default_queue
    ours = delays.DriverType("amqp")
    assert quorum_queues.detect_quorum_queues(app, ours) == (False, "")
