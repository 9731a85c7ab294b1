"""Tests of a worker in which a pool or monitoring tool has replaced Celery's tracer."""

import pytest
from celery import Celery

from tests.kombu_transport.test_later_celery import wait_for_warning
from tests.support.celery_worker import Worker

pytestmark = pytest.mark.slow


@pytest.fixture(scope="module")
def worker(single, tmp_path_factory):
    with Worker(
        single.url,
        tmp_path_factory.mktemp("worker"),
        pool="solo",
        application="tests.kombu_transport.worker.replaced_tracer_app",
        configuration={"result_backend": single.url, "task_ignore_result": False},
        environment={"CELERY_CUSTOM_WORKER_POOL": "celery.concurrency.solo:TaskPool"},
    ) as worker:
        worker.wait_ready()
        yield worker


@pytest.fixture
def app(single, worker):
    with Celery(broker=single.url, backend=single.url, set_as_current=False) as app:
        yield app


def test_worker_runs_chains_and_warns_once(single, worker, app):
    assert (app.signature("double", [1]) | app.signature("double")).delay().get(30) == 4
    assert worker.log().count("(the tracer was replaced), which RaftMQ needs for one outcome") == 1
    wait_for_warning(single, "build_tracer().fun, which RaftMQ needs for one outcome per run")


def test_singleton_holds_its_lock_while_the_tracer_awaits_it(app):
    assert app.send_task("token").get(30) > 0
