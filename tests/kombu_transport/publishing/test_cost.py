"""Pins the operations that a Celery application sends for each task."""

from collections.abc import Iterator
from typing import Any

import pytest
from celery import Celery
from celery.exceptions import TimeoutError as CeleryTimeoutError
from kombu import Connection, Producer, Queue

import kombu_transport  # noqa: F401  (registers the scheme)
from broker.protocol import AnyAnswer
from tests.broker.client.loopback import Loopback
from tests.support.cluster import eventually


class RecordingNode(Loopback):
    def __init__(self) -> None:
        super().__init__()
        self.operations: list[str] = []

    def _operate(self, op: Any, identity: bytes, answers: list[AnyAnswer]) -> None:
        self.operations.append(type(op).__name__)
        super()._operate(op, identity, answers)


@pytest.fixture
def node(monkeypatch: pytest.MonkeyPatch) -> Iterator[RecordingNode]:
    monkeypatch.setattr("broker.client.session.io_thread.SILENCE_MS", 60_000)  # no heartbeats
    with RecordingNode() as node:
        yield node


def test_task_costs_one_publish_and_waiting_costs_one_watch(node: RecordingNode) -> None:
    with Celery(broker=node.url, backend=node.url, set_as_current=False) as app:
        app.backend.client.open()
        app.send_task("work")
        node.operations.clear()
        result = app.send_task("work")
        assert node.operations == ["Publish"]
        with pytest.raises(CeleryTimeoutError):
            result.get(timeout=0.01)
        eventually(lambda: node.watched, 20, "the watch")
        assert node.operations == ["Publish", "WatchResults", "FindTasks"]  # after the timeout
        app.backend.client.close()
        app.pool.force_close_all()


def test_declared_queue_is_not_copied_for_each_publish(
    node: RecordingNode, monkeypatch: pytest.MonkeyPatch
) -> None:
    with Connection(node.url) as connection:
        producer, queue = Producer(connection), Queue("work")
        assert producer.maybe_declare(queue, retry=True)
        monkeypatch.setattr(Queue, "bind", None)
        assert producer.maybe_declare(queue, retry=True) is False


def test_auto_delete_queue_is_declared_for_each_publish(node: RecordingNode) -> None:
    """This holds even if a permanent queue of the same name is in Kombu's cache."""
    with Connection(node.url) as connection:
        for auto_delete in (False, True, True):
            queue = Queue("work", auto_delete=auto_delete)
            Producer(connection).publish("", routing_key="work", declare=[queue], retry=True)
    assert len(node.declared) == 3
