"""Tests that a worker takes a singleton task's lock however the task is called."""

import uuid
from types import SimpleNamespace

import pytest
from celery import Celery, group

from broker.client import Client
from broker.errors import ConfigError
from tests.kombu_transport.app import singleton_calls_app as tasks
from tests.support.celery_worker import Worker
from tests.support.cluster import eventually
from tests.support.entry_points import entry_points_installed, python_path
from tests.support.long_variants import long_case

pytestmark = pytest.mark.slow

SOON_S = 30
POOLS = ["prefork", "threads", long_case("gevent"), long_case("eventlet"), long_case("solo")]
CANVASES = {
    "map": lambda book, customer: book.map([customer]),
    "starmap": lambda book, customer: book.starmap([(customer,)]),
    "chunks": lambda book, customer: book.chunks([(customer,)], 1),
}


@pytest.fixture(scope="module", params=POOLS)
def site(request, triple, tmp_path_factory):
    folder, pool, queue = tmp_path_factory.mktemp("calls"), request.param, uuid.uuid4().hex
    with (
        entry_points_installed(folder / "installed"),
        Celery(broker=triple.url, backend=triple.url, set_as_current=False) as app,
        Client(triple.url) as client,
        Worker(
            triple.url,
            folder,
            pool=pool,
            concurrency=3,
            queue=queue,
            application=tasks.__name__,
            environment=python_path(folder / "installed"),
        ) as worker,
    ):
        app.conf.task_default_queue = queue
        app.task(name="book", shared=False, lazy=False)(tasks.key_of)  # only its name is sent
        worker.wait_ready()
        yield SimpleNamespace(app=app, client=client, pool=pool)
        worker.kill()


@pytest.fixture
def customer():
    return uuid.uuid4().hex


@pytest.fixture
def way(request, site):
    if request.param in tasks.ASYNC_WAYS and site.pool in ("gevent", "eventlet"):
        pytest.skip("green threads run no coroutines")
    return request.param


every_way = pytest.mark.parametrize("way", tasks.WAYS | tasks.ASYNC_WAYS, indirect=True)


def value_after_waiting(site, customer, send):
    """Send a call while the customer's lock is held, and return its value and the lock's token."""
    name = tasks.key_of(customer)
    with site.client.lock(name, domain="book") as lock:
        result, token = send(), lock.token

        def waits():
            assert not result.ready(), result.get()
            return site.client.locks.show(name, "book").waiting

        eventually(waits, SOON_S, "the call to wait for the lock")
    return result.get(SOON_S), token


@every_way
def test_call_waits_for_the_lock(site, customer, way):
    own, earlier = value_after_waiting(
        site, customer, lambda: site.app.send_task("call", [way, customer])
    )
    assert own > earlier
    with site.client.lock(tasks.key_of(customer), domain="book", wait=0):
        pass


@pytest.mark.parametrize("kind", CANVASES)
def test_canvas_waits_for_the_lock(site, customer, kind):
    canvas = CANVASES[kind](site.app.tasks["book"], customer)
    value, earlier = value_after_waiting(site, customer, canvas.apply_async)
    (own,) = value[0] if kind == "chunks" else value
    assert own > earlier


@every_way
def test_holder_can_call_a_task_with_its_own_lock(site, customer, way):
    before, inner, after = site.app.send_task("nested", [way, customer, customer]).get(SOON_S)
    assert before == inner == after > 0


def test_holder_can_call_itself(site, customer):
    call = site.app.send_task("nested", ["itself", customer, customer])
    before, inner, after = call.get(SOON_S)
    assert inner == [before, None, after] and before == after > 0


def test_holder_waits_for_the_lock_of_another_key(site, customer):
    def send():
        return site.app.send_task("nested", ["itself", f"not {customer}", customer])

    (before, (inner, _, _), after), earlier = value_after_waiting(site, customer, send)
    assert inner > earlier and inner != before == after


def test_concurrent_chunks_get_a_grant_for_each_item(site, customer):
    parts = group(site.app.tasks["book"].starmap([(customer,)] * 20) for _ in range(3))
    tokens = [each for part in parts.delay().get(SOON_S) for each in part]
    assert len(set(tokens) - {0}) == 60


@pytest.mark.parametrize("way", ["run_sync"], indirect=True)
def test_coroutine_cannot_wait_on_the_shared_event_loop(site, customer, way):
    with pytest.raises(ConfigError, match=way):
        site.app.send_task("block loop", [customer]).get(SOON_S)
