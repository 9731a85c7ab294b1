"""Tests that a Kombu client survives a node failure and receives every message once."""

import threading
from pathlib import Path
from typing import Any

import pytest
from celery import Celery
from kombu import Connection, Consumer, Message, Producer, Queue
from kombu.exceptions import OperationalError

import kombu_transport  # noqa: F401  (registers the scheme)
from kombu_transport.publishing.revocation import revoked_tasks
from tests.support.celery_worker import Worker
from tests.support.cluster import Cluster, eventually
from tests.support.long_variants import long_case

pytestmark = pytest.mark.slow

COUNT = 600


@pytest.mark.parametrize("confirmed", [True, False])
def test_each_message_arrives_once_after_client_node_is_killed(
    tmp_path: Path, confirmed: bool
) -> None:
    with Cluster(tmp_path) as cluster:
        cluster.wait_ready()
        queue = Queue("survivor", durable=True)
        options = {"confirm_publish": confirmed}
        seen: list[int] = []
        failures: list[BaseException] = []

        def publish() -> None:
            try:
                with Connection(cluster.url, transport_options=options) as connection:
                    producer = Producer(connection)
                    for body in range(COUNT):
                        producer.publish(body, routing_key="survivor", declare=[queue])
            except BaseException as error:  # noqa: BLE001  for the assertion below
                failures.append(error)

        def receive(body: Any, message: Message) -> None:
            seen.append(body)
            message.ack()

        with Connection(cluster.url) as connection:
            consumer = Consumer(connection, [queue], callbacks=[receive], prefetch_count=10)
            with consumer:
                publisher = threading.Thread(target=publish)
                publisher.start()
                while len(seen) < COUNT // 3:
                    connection.drain_events(timeout=20)
                own = connection.connection.broker.node
                cluster.kill(own)
                while len(seen) < COUNT:
                    connection.drain_events(timeout=20)
                publisher.join(20)
            assert not failures
            assert connection.connection.broker.node != own
        assert sorted(seen) == list(range(COUNT)), "each once"
        eventually(lambda: cluster.queue("survivor").ready == 0, 10, "an empty queue")


def test_revoke_raises_if_an_outage_follows_its_broadcast(tmp_path, monkeypatch):
    with (
        Cluster(tmp_path, nodes=1) as cluster,
        Celery(broker=cluster.url, set_as_current=False) as app,
    ):
        cluster.wait_ready()

        def kill_node_first(message):
            cluster.kill("n1")
            return revoked_tasks(message)

        monkeypatch.setattr("kombu_transport.channel.revoked_tasks", kill_node_first)
        monkeypatch.setattr("kombu_transport.channel.REVOKE_TIMEOUT_S", 0.2)
        with pytest.raises(OperationalError, match=r"revoked task abc .* retry the revocation"):
            app.control.revoke("abc")


@pytest.mark.parametrize("start", ["fork", long_case("spawn")])
def test_unused_pool_process_survives_the_loss_of_the_only_node_in_its_url(tmp_path, start):
    with Cluster(tmp_path) as cluster:
        cluster.wait_settled()
        url = cluster.url_of("n1")
        settings = {
            "result_backend": url,
            "task_ignore_result": False,
            "worker_pool_start_method": start,
        }
        with Worker(url, tmp_path, configuration=settings) as worker:
            worker.wait_ready()
            cluster.kill("n1")
            with Celery(broker=cluster.url, backend=cluster.url, set_as_current=False) as app:
                result = app.send_task("tests.support.celery_app.record", (str(tmp_path / "x"), 1))
                result.get(timeout=30)
                assert result.state == "SUCCESS"
