"""A task whose queue was deleted after its program had declared it."""

from __future__ import annotations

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


class Program:
    """An application that has sent a task, and lost its queue."""

    def __init__(self, cluster: Cluster, **transport_options: bool) -> None:
        self.queue = f"missing-{uuid.uuid4().hex}"
        self.app = Celery("missing", broker=cluster.url, set_as_current=False)
        self.app.conf.update(
            task_default_queue=self.queue,
            task_ignore_result=True,
            broker_transport_options=transport_options,
        )

        @self.app.task(name="missing.nothing")  # type: ignore[untyped-decorator]
        def nothing() -> None: ...

        self.task = nothing
        self.task.delay()
        self.delete_queue()

    def delete_queue(self) -> int:
        """How many tasks were in it."""
        with self.app.connection_for_write() as connection:
            return int(connection.default_channel.queue_delete(self.queue))


@pytest.fixture
def program(single: Cluster) -> Iterator[Callable[..., Program]]:
    made: list[Program] = []

    def make(**transport_options: bool) -> Program:
        made.append(Program(single, **transport_options))
        return made[-1]

    yield make
    for each in made:
        each.delete_queue()
        each.app.close()


def test_the_queue_is_declared_again_and_the_task_sent(program: Callable[..., Program]) -> None:
    one = program()
    for _ in range(2):
        one.task.delay()
        one.task.delay()
        assert one.delete_queue() == 2


@pytest.mark.parametrize("retry", [True, False])
def test_the_tasks_of_a_group_are_sent_again(program: Callable[..., Program], retry: bool) -> None:
    one = program()
    group(one.task.s() for _ in range(20)).apply_async(retry=retry)
    assert one.delete_queue() == 20


def test_who_does_not_retry_is_told(program: Callable[..., Program]) -> None:
    one = program()
    with pytest.raises(OperationalError, match=f"no queue takes .*{one.queue}"):
        one.task.apply_async(retry=False)
    one.task.apply_async(retry=False)
    assert one.delete_queue() == 1


def test_who_does_not_wait_is_told_with_the_next_message(program: Callable[..., Program]) -> None:
    one = program(confirm_publish=False)
    with one.app.connection_for_write() as connection:
        producer = one.app.amqp.Producer(connection)
        one.task.apply_async(producer=producer)
        producer.channel.flush()  # or the deletion may overtake this task
        one.delete_queue()
        one.task.apply_async(producer=producer)
        with pytest.raises(PublishFailed, match="no queue takes"):
            producer.channel.flush()
        one.task.apply_async(producer=producer)
        producer.channel.flush()
    assert one.delete_queue() == 1


def test_who_declares_no_queue_is_refused_and_not_repeated_for_ever(
    connection: Connection,
) -> None:
    producer = Producer(connection)
    for _ in range(2):
        with pytest.raises(BrokerRefused, match="no queue takes") as caught:
            producer.publish("", routing_key="nowhere", headers=HEADERS, retry=True)
        assert caught.value.code == Code.NO_ROUTE
    with pytest.raises(BrokerRefused), producer.batch():
        producer.publish("", routing_key="nowhere", headers=HEADERS)


def test_what_is_no_task_or_goes_to_an_exchange_is_still_dropped(connection: Connection) -> None:
    producer = Producer(connection)
    producer.publish("a reply", routing_key="nowhere")
    producer.publish("", exchange="amq.topic", routing_key="nowhere", headers=HEADERS)
