"""Tests that the calls made on a task's behalf wait through an outage, and that no others do."""

import threading
import uuid
from concurrent.futures import ThreadPoolExecutor

import pytest
from celery import Celery
from celery.app.trace import build_tracer
from celery.worker import state

from broker.errors import CacheUnavailable, Unavailable
from kombu_transport import app_cache
from kombu_transport.runtime.task_threads import acts_for_task, marking_task_threads
from tests.kombu_transport.interruptions.app import FOLDER
from tests.kombu_transport.interruptions.site import WAIT_S
from tests.support.celery_worker import Worker
from tests.support.cluster import eventually
from tests.support.long_variants import long_case

pytestmark = pytest.mark.slow


@pytest.mark.parametrize("pool", ["prefork", "threads", "gevent", long_case("solo")])
def test_threads_of_task_outlast_deadline_of_web_thread(site, pool):
    app = site.start().producer()
    worker = Worker(
        site.url(proxied=True),
        site.folder,
        pool=pool,
        application="tests.kombu_transport.interruptions.threads_app",
        environment={FOLDER: str(site.folder)},
    )
    site.enter_context(worker).wait_ready()
    site.callback(worker.kill)
    result = app.send_task("use_cluster")
    site.wait_for("started")
    site.stall()
    site.release("outage")
    site.wait_for("calling")
    site.release("request")
    site.wait_for("web-gave-up")
    site.restore()
    outcomes = result.get(WAIT_S)
    assert outcomes == dict.fromkeys(outcomes, "done")
    assert site.cluster.queue("mail").ready == 3


def as_task(app, function):
    """Call a function through a worker's tracer."""

    @app.task(name=uuid.uuid4().hex, shared=False, lazy=False, ignore_result=True)
    def task():
        return function()

    return build_tracer(task.name, task, app=app, propagate=True, eager=True)("id", (), {}).retval


def test_thread_of_task_keeps_its_deadline_while_no_task_runs(monkeypatch):
    app = Celery(broker="memory://", set_as_current=False)
    start = marking_task_threads(threading.Thread.start, None)
    monkeypatch.setattr(threading.Thread, "start", start)
    monkeypatch.setattr(state, "active_requests", {"a request"})
    with ThreadPoolExecutor(1) as threads:
        assert as_task(app, lambda: threads.submit(acts_for_task).result())
        state.active_requests.clear()
        assert not threads.submit(acts_for_task).result()
    assert not app.task(name="eager", shared=False)(acts_for_task).apply().get()


@pytest.fixture
def shop(site):
    """Return an application whose cache has a session with a short timeout, and the cache."""
    app = site.start().producer(proxied=True, broker_transport_options={"request_timeout": 1})
    prices = app_cache(app, "prices")
    site.callback(prices.client.collect)
    prices.put("warm", 1, timeout=WAIT_S)
    return app, prices


def test_cache_calls_of_task_wait_unless_they_have_a_timeout(site, shop):
    (app, prices), computed = shop, []

    def compute_in_outage():
        computed.append(site.stall())
        return (4, 2)

    with ThreadPoolExecutor(5) as threads:
        site.callback(site.restore)
        storing = threads.submit(
            as_task, app, lambda: prices.get_or_compute("a", compute_in_outage)
        )
        eventually(lambda: computed, WAIT_S, "the outage")
        calls = [
            threads.submit(as_task, app, call)
            for call in (
                lambda: prices.get("b", 5),
                lambda: prices.get_or_compute("c", lambda: 6),
                lambda: prices.incr("d", 7),
            )
        ]
        try:
            with pytest.raises(CacheUnavailable):
                prices.get("e")
            with pytest.raises(CacheUnavailable):
                as_task(app, lambda: prices.get("e", timeout=1))
        finally:
            site.restore()
        assert [each.result(WAIT_S) for each in (storing, *calls)] == [(4, 2), 5, 6, 7]
    assert len(computed) == 1


def test_only_idempotent_cache_write_is_repeated_in_new_session(site, shop):
    app, prices = shop
    direct, session = site.client.cache("prices"), prices.client.session
    site.stall(requests=False)
    with ThreadPoolExecutor(2) as threads:
        put = threads.submit(as_task, app, lambda: prices.put("a", 1))
        incr = threads.submit(as_task, app, lambda: prices.incr("b"))
        try:
            eventually(lambda: len(direct.get_many(["a", "b"])) == 2, WAIT_S, "both writes")
            site.end_session(session)
            site.cut()
        finally:
            site.restore()
        assert put.result(WAIT_S)
        assert isinstance(incr.exception(WAIT_S), Unavailable)
    assert direct.get("b") == 1


def test_error_of_computation_is_not_mistaken_for_outage(shop):
    (app, prices), errors = shop, [Unavailable("another cluster")]

    def compute():
        if errors:
            raise errors.pop()

    with pytest.raises(Unavailable, match="another cluster"):
        as_task(app, lambda: prices.get_or_compute("a", compute))
