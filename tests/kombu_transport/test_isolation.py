"""Tests that applications on one cluster, or in one process, do not get each other's tasks."""

from __future__ import annotations

import pytest
from celery import Celery

from broker.client import Client
from kombu_transport.runtime.locks import get_lock_client
from kombu_transport.url import address_of

NODES = "raftmq://127.0.0.1:1//;raftmq://127.0.0.1:2"
SECURED = NODES.replace("raftmq:", "raftmqs:")


def new_app(url, **settings):
    app = Celery(broker=url, set_as_current=False)
    app.conf.update(settings)
    return app


def test_applications_whose_lists_end_in_different_vhosts_keep_their_own_tasks(single):
    node = f"raftmq://{single.nodes[0].address}"
    apps = {vhost: new_app(f"{node}//;{node}/{vhost}") for vhost in ("red", "blue")}
    for vhost, app in apps.items():
        app.conf.result_backend = app.conf.broker_url
        app.send_task(vhost)
        app.backend.store_result("id", vhost, "SUCCESS")
    for vhost, app in apps.items():
        with app, Client(f"{node}/{vhost}") as client:
            assert len(client.browse("celery").messages) == 1
            assert app.AsyncResult("id").result == vhost
            assert get_lock_client(app).address.vhost == vhost


@pytest.mark.parametrize(
    ("one", "other"),
    [
        (new_app([*NODES.split(";")]), new_app([*f"{NODES}/blue".split(";")])),
        (new_app(NODES), new_app(f"{NODES}//?password_file=other")),
        (new_app(NODES), new_app(f"{NODES}0")),
        (new_app(SECURED), new_app(f"{SECURED}//?ca=other.crt")),
        (new_app(NODES), new_app(NODES, broker_use_ssl=True)),
        (new_app(SECURED), new_app(SECURED, broker_use_ssl={"certfile": "other.crt"})),
        (new_app(NODES), new_app(NODES, broker_connection_timeout=1)),
    ],
    ids=["vhost", "login", "node", "ca", "tls", "certificate", "timeout"],
)
def test_pooled_connections_have_their_applications_settings(one, other):
    for app in (one, other):
        own = app.connection_for_write()
        with app.pool.acquire() as pooled, app.producer_pool.acquire() as producer:
            for each in (pooled, producer.__connection__):
                assert address_of(each) == address_of(own)
                assert each.connect_timeout == own.connect_timeout


def test_equal_applications_share_a_pool():
    assert new_app(f"{NODES}/red").pool is new_app(f"{NODES}/red").pool
