"""Tests of sending a task to a queue that was deleted after the client declared it."""

import uuid
from collections.abc import Callable, Iterator

import pytest
from celery import Celery, group
from kombu import Connection, Producer
from kombu.exceptions import OperationalError

from broker.errors import Code
from kombu_transport.errors import BrokerRefused, PublishFailed
from tests.support.cluster import Cluster

pytestmark = pytest.mark.slow

HEADERS = {"task": "a.task", "id": "1"}


class AppWithDeletedQueue:
    """An application that has sent one task and whose queue was then deleted."""

    def __init__(self, cluster: Cluster, **transport_options: bool) -> None:
        self.queue = f"missing-{uuid.uuid4().hex}"
        self.app = Celery("missing", broker=cluster.url, set_as_current=False)
        self.app.conf.update(
            task_default_queue=self.queue,
            task_ignore_result=True,
            broker_transport_options=transport_options,
        )

        @self.app.task(name="missing.nothing", shared=False)  # type: ignore[untyped-decorator]
        def nothing() -> None: ...

        self.task = nothing
        self.task.delay()
        self.delete_queue()

    def delete_queue(self) -> int:
        """Delete the queue and return the number of tasks it held."""
        with self.app.connection_for_write() as connection:
            return int(connection.default_channel.queue_delete(self.queue))


@pytest.fixture
def program(single: Cluster) -> Iterator[Callable[..., AppWithDeletedQueue]]:
    made: list[AppWithDeletedQueue] = []

    def make(**transport_options: bool) -> AppWithDeletedQueue:
        made.append(AppWithDeletedQueue(single, **transport_options))
        return made[-1]

    yield make
    for each in made:
        each.delete_queue()
        each.app.close()


def test_deleted_queue_is_redeclared_and_task_is_sent(
    program: Callable[..., AppWithDeletedQueue],
) -> None:
    one = program()
    for _ in range(2):
        one.task.delay()
        one.task.delay()
        assert one.delete_queue() == 2


@pytest.mark.parametrize("retry", [True, False])
def test_group_tasks_are_resent_after_queue_deletion(
    program: Callable[..., AppWithDeletedQueue], retry: bool
) -> None:
    one = program()
    group(one.task.s() for _ in range(20)).apply_async(retry=retry)
    assert one.delete_queue() == 20


def test_publish_without_retry_raises_for_deleted_queue(
    program: Callable[..., AppWithDeletedQueue],
) -> None:
    one = program()
    with pytest.raises(OperationalError, match=f"no queue matches .*{one.queue}"):
        one.task.apply_async(retry=False)
    one.task.apply_async(retry=False)
    assert one.delete_queue() == 1


def test_asynchronous_publish_reports_deleted_queue_on_flush(
    program: Callable[..., AppWithDeletedQueue],
) -> None:
    one = program(confirm_publish=False)
    with one.app.connection_for_write() as connection:
        producer = one.app.amqp.Producer(connection)
        one.task.apply_async(producer=producer)
        producer.channel.flush()  # otherwise the deletion may overtake this task
        one.delete_queue()
        one.task.apply_async(producer=producer)
        with pytest.raises(PublishFailed, match="no queue matches"):
            producer.channel.flush()
        one.task.apply_async(producer=producer)
        producer.channel.flush()
    assert one.delete_queue() == 1


def test_task_for_undeclared_queue_is_rejected_without_endless_retries(
    connection: Connection,
) -> None:
    producer = Producer(connection)
    for _ in range(2):
        with pytest.raises(BrokerRefused, match="no queue matches") as caught:
            producer.publish("", routing_key="nowhere", headers=HEADERS, retry=True)
        assert caught.value.code == Code.NO_ROUTE
    with pytest.raises(BrokerRefused), producer.batch():
        producer.publish("", routing_key="nowhere", headers=HEADERS)


def test_unroutable_message_is_dropped_unless_it_is_task_for_default_exchange(
    connection: Connection,
) -> None:
    producer = Producer(connection)
    producer.publish("a reply", routing_key="nowhere")
    producer.publish("", exchange="amq.topic", routing_key="nowhere", headers=HEADERS)
