"""Tests of celery-aio-pool, which calls a task in a thread without Celery's request stack."""

from importlib.util import find_spec

import pytest

from broker.client import Client
from tests.kombu_transport.interruptions.app import FOLDER
from tests.kombu_transport.interruptions.site import WAIT_S, Site, order
from tests.support.celery_worker import Worker
from tests.support.cluster import eventually

pytestmark = [
    pytest.mark.slow,
    pytest.mark.skipif(not find_spec("celery_aio_pool"), reason="needs celery-aio-pool"),
]


@pytest.fixture(scope="module")
def site(tmp_path_factory):
    with Site(tmp_path_factory.mktemp("site")) as site:
        yield site.start()


@pytest.fixture(scope="module", autouse=True)
def worker(site):
    url = site.url()
    worker = Worker(
        url,
        site.folder,
        application="tests.kombu_transport.worker.aio_pool_app",
        configuration={"result_backend": url, "worker_pool": "celery_aio_pool.pool:AsyncIOPool"},
        environment={FOLDER: str(site.folder)},
    )
    site.enter_context(worker).wait_ready()
    return worker


@pytest.fixture(scope="module")
def app(site):
    return site.producer()


@pytest.mark.parametrize(
    "task", ["early", "late", "coroutine", "singleton", "decorated", "resumable"]
)
def test_task_continues_its_chain(app, task):
    assert order(app, task, task).delay().get(timeout=WAIT_S) == f"after-{task}"


@pytest.mark.parametrize(("action", "value"), [("retry", "x"), ("replace", "x-replacement")])
def test_retry_or_replacement_continues_its_chain(app, action, value):
    assert order(app, "then", "x", "", action).delay().get(timeout=WAIT_S) == f"after-{value}"


def test_singleton_that_a_coroutine_calls_waits_for_its_lock(site, app):
    app.send_task("singleton", ["delivered"]).get(timeout=WAIT_S)
    name = '(name="called")'
    with Client(site.url()) as client, client.lock(name, domain="singleton"):
        result = app.send_task("calls singleton", ["called"])
        eventually(lambda: client.locks.show(name, "singleton").waiting, WAIT_S, "the call")
    assert result.get(timeout=WAIT_S) == "called"


def test_failure_calls_errback(site, app):
    with pytest.raises(ValueError, match="unpaid"):
        order(app, "then", "unpaid", "", "raise").delay().get(timeout=WAIT_S)
    site.wait_for("undo-unpaid")


def test_arguments_are_checked_after_hooks(app, worker):
    with pytest.raises(TypeError, match="own-error"):
        app.send_task("hooked", ["own-error"], {"tenant": 1}).get(timeout=WAIT_S)
    assert "does not accept" not in worker.log()
    app.send_task("hooked", ["too", "many"], {"tenant": 1})
    eventually(lambda: "does not accept its arguments" in worker.log(), WAIT_S, "a declined call")
