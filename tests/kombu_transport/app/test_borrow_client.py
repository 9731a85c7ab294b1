"""Tests of `borrow_client`, through which `task_state`, commands and workers reach the cluster."""

import socket
from collections.abc import Iterator

import pytest
from celery import Celery
from kombu.exceptions import OperationalError

from kombu_transport.runtime.client import borrow_client
from raftmq import task_state
from raftmq.errors import ConfigError
from tests.support.cluster import Cluster


@pytest.fixture
def closed_port() -> Iterator[int]:
    with socket.socket() as reserved:
        reserved.bind(("127.0.0.1", 0))
        yield reserved.getsockname()[1]


def impatient_app(url: str) -> Celery:
    app = Celery(broker=url, set_as_current=False)
    app.conf.update(broker_connection_timeout=0.1, broker_transport_options={"max_retries": 0})
    return app


def test_other_broker_is_rejected_before_connecting(closed_port: int) -> None:
    app = impatient_app(f"amqp://127.0.0.1:{closed_port}//")
    with app, pytest.raises(ConfigError, match="is a py-amqp URL, but this needs"):
        task_state(app, "absent")


def test_unreachable_cluster_raises_a_kombu_error(closed_port: int) -> None:
    app = impatient_app(f"raftmq://127.0.0.1:{closed_port}//")
    with app, pytest.raises(OperationalError):
        task_state(app, "absent")


@pytest.mark.slow
def test_client_works_after_the_application_closed_the_pooled_channel(single: Cluster) -> None:
    with Celery(broker=single.url, set_as_current=False) as app:
        with app.pool.acquire(block=True) as connection:
            connection.default_channel.close()
        try:
            with borrow_client(app) as client:
                assert client is connection.connection.broker
            assert task_state(app, "absent").state == "UNKNOWN"
        finally:
            connection.collect()  # other applications with this URL share the pool


@pytest.mark.slow
def test_client_is_replaced_after_its_session_ends(single: Cluster) -> None:
    with Celery(broker=single.url, set_as_current=False) as app:
        with borrow_client(app) as first:
            first.close()
        with borrow_client(app) as second:
            assert second.is_open
