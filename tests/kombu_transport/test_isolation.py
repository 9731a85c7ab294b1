"""Tests that applications on one cluster, or in one process, do not get each other's tasks."""

import subprocess
import sys

import pytest
from amqp import PreconditionFailed
from celery import Celery
from kombu import Queue

from broker.client import Client
from broker.errors import ConfigError
from broker.testing.celery_worker import running_worker
from kombu_transport import app_cache
from kombu_transport.beat import RaftMQScheduler
from kombu_transport.runtime.locks import get_lock_client
from kombu_transport.url import address_of
from tests.kombu_transport.checked_apps import BROKER
from tests.support.cluster import python_environment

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


# --- settings that would give wrong results -----------------------------------------------


@pytest.mark.parametrize(
    "option", ["global_keyprefix", "queue_name_prefix", "virtual_host", "userid"]
)
def test_other_brokers_isolation_needs_a_virtual_host(single, option):
    settings = {BROKER: {option: "staging"}, "task_default_queue": option}
    with new_app(single.url, **settings) as app:
        uses = (
            lambda: app.send_task("ship"),
            lambda: get_lock_client(app),
            lambda: app_cache(app, "prices").get("tea"),
        )
        for use in uses:
            with pytest.raises(ConfigError, match=f"{option}.*raftmq://HOST/staging"):
                use()
    url = f"{single.url.rstrip('/')}/staging"
    with new_app(url, **settings) as app, Client(url) as client:
        app.send_task("ship")
        assert len(client.browse(option).messages) == 1


def test_database_number_does_not_replace_a_key_prefix(single):
    url = f"{single.url.rstrip('/')}/0"
    with (
        new_app(url, **{BROKER: {"global_keyprefix": "staging:"}}) as app,
        pytest.raises(ConfigError, match="raftmq://HOST/staging"),
    ):
        app.send_task("ship")


@pytest.mark.slow
@pytest.mark.parametrize("command", ["worker", "beat", "beat -S raftmq"])
def test_process_with_a_key_prefix_does_not_start(single, tmp_path, command):
    (tmp_path / "celeryconfig.py").write_text(f"{BROKER} = {{'global_keyprefix': 'staging:'}}")
    done = subprocess.run(
        [sys.executable, "-m", "celery", "-b", single.url, *command.split()],
        cwd=tmp_path,
        env=python_environment(),
        capture_output=True,
        text=True,
        timeout=60,
        check=False,
    )
    assert done.returncode == 1 and "raftmq://HOST/staging" in done.stdout + done.stderr


def test_results_are_not_sent_unencrypted_against_a_redis_setting():
    settings = {"redis_backend_use_ssl": {"ssl_ca_certs": "redis.crt"}}
    with pytest.raises(ConfigError, match="redis_backend_use_ssl"):
        new_app(NODES, result_backend=NODES, **settings).backend.as_uri()
    assert new_app(NODES, result_backend=SECURED, **settings).backend.link.address.tls


def test_stream_is_rejected_by_workers_and_declarations(single, connection):
    stream = Queue("events", queue_arguments={"x-queue-type": "stream"})
    with pytest.raises(PreconditionFailed, match="no streams"):
        stream(connection.default_channel).declare()
    with pytest.raises(ConfigError, match="no streams"):
        new_app(single.url, task_queues=[stream]).WorkController(pool_cls="solo")


@pytest.mark.slow
def test_worker_does_not_start_if_it_would_not_await_a_task(single, monkeypatch):
    async def fetch():
        pass

    with new_app(single.url, task_routes={"fetch": "async"}) as app:
        app.task(fetch, name="fetch", shared=False)
        with running_worker(app, queues=["celery"]):
            pass
        with pytest.raises(ConfigError, match="task 'fetch'"):
            app.WorkController(pool_cls="solo", queues=["async"])


def test_scheduler_does_not_replace_a_tenant_aware_one():
    class TenantAwareScheduler(RaftMQScheduler):
        pass

    app = new_app(NODES, beat_scheduler="tenant_schemas_celery.scheduler.TenantAwareScheduler")
    with pytest.raises(ConfigError, match="not to each tenant"):
        RaftMQScheduler(app)
    TenantAwareScheduler(app)
