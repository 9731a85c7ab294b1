"""Tests that each follow-up message is sent once, or else its task is requeued."""

import uuid
from typing import Any

import pytest
from celery import Celery, group
from celery.exceptions import Reject
from kombu.exceptions import OperationalError
from kombu.transport.memory import Channel

from broker.client import Client, Pending
from broker.client.session.calls import PublishGroup
from broker.errors import SessionExpired
from kombu_transport.patching import install
from kombu_transport.worker.canvas import follow_ups
from kombu_transport.worker.patches import WORKER_PATCHES
from tests.support.cluster import Cluster


def app_at(broker: str) -> Celery:
    app = Celery("patience", broker=broker, set_as_current=False)
    app.conf.task_publish_retry_policy = {"max_retries": 0}
    app.conf.task_default_queue = f"patience-{uuid.uuid4().hex}"
    return app


def test_confirmed_group_tasks_are_not_resent(monkeypatch: pytest.MonkeyPatch) -> None:
    calls, sent, publish = [], [], Channel.basic_publish

    def away_once(self: Any, message: Any, *args: Any, **options: Any) -> Any:
        calls.append(message)
        if len(calls) == 2:
            raise OperationalError("away")
        sent.append(message["headers"]["id"])
        return publish(self, message, *args, **options)

    monkeypatch.setattr(Channel, "basic_publish", away_once)
    app = app_at("memory://")
    body = group(app.signature("body", (number,)) for number in range(3))
    result = follow_ups.send_follow_up(app, body.apply_async)
    assert sent == [task.id for task in result.results]


def test_confirmed_tasks_of_batched_group_are_not_resent(
    single: Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Unconfirmed tasks are republished individually."""
    calls, publish = [], Client.publish_nowait

    def lose_second_twice(self: Any, *args: Any, **options: Any) -> Any:
        calls.append(args)
        if len(calls) not in (2, 4):
            return publish(self, *args, **options)
        pending = Pending(PublishGroup(), self.io_thread(), 1)
        pending.fail(SessionExpired("away"))
        return pending

    monkeypatch.setattr(Client, "publish_nowait", lose_second_twice)
    app = app_at(single.url)
    body = group(app.signature("body", (number,)) for number in range(3))
    follow_ups.send_follow_up(app, body.apply_async)
    assert single.queue(app.conf.task_default_queue).ready == 3


@pytest.mark.parametrize("acks_late", [True, False])
def test_late_ack_task_is_requeued_if_retry_cannot_be_sent(
    single: Cluster, monkeypatch: pytest.MonkeyPatch, acks_late: bool
) -> None:
    def away(*_: Any, **__: Any) -> None:
        raise OperationalError("away")

    monkeypatch.setattr("kombu_transport.channel.Channel.basic_publish", away)
    app = app_at(single.url)
    install(WORKER_PATCHES, app=app)
    app.backend.retry_policy = {"max_retries": 0}

    @app.task(name=f"again.{acks_late}", bind=True, acks_late=acks_late, shared=False)  # type: ignore[untyped-decorator]
    def again(self: Any) -> None: ...

    again.push_request(id="1", called_directly=False, args=(), kwargs={})
    with pytest.raises(Reject) as rejected:
        again.retry()
    assert rejected.value.requeue is acks_late
    with pytest.raises(Reject if acks_late else OperationalError):
        again.replace(app.signature("other"))
