"""Tests that the ID that an application polls gets the result of an operator's retry."""

import pytest
from celery import chord, group
from celery.exceptions import Ignore

from broker.actions.tasks.retry import Again, retry_task
from broker.client import TaskFilter
from broker.tasks.repair.erase import erase_runs
from broker.testing.celery_worker import running_worker
from kombu_transport.worker.finalizing import original_results
from tests.kombu_transport.lifecycle.backends import backend_settings
from tests.kombu_transport.lifecycle.failing_chord import Shop
from tests.kombu_transport.lifecycle.support import WAIT_S, history_of
from tests.support.cluster import eventually
from tests.support.long_variants import long_case

pytestmark = pytest.mark.slow


class Flaky(Shop):
    """Adds a task that fails until `then` has a function for it to call."""

    def __init__(self, app, client):
        super().__init__(app)
        self.client, self.then = client, None

        def flaky(task, *_):
            if self.then is None:
                raise KeyError
            return self.then(task)

        self.flaky = app.task(flaky, name="original.flaky", bind=True, shared=False)

    def retry(self, id, **options):
        eventually(lambda: "failure" in history_of(self.client, id, 1), WAIT_S, "the failure")
        return retry_task(self.client, id, Again(**options), "test").task_id

    def outcome(self, id):
        meta = self.app.backend.get_task_meta(id, cache=False)
        return meta["result"] if meta["status"] == "SUCCESS" else meta["status"]

    def wait_for(self, id, value):
        eventually(lambda: self.outcome(id) == value, WAIT_S, f"the result {value}")


@pytest.fixture
def shop(request, app, url, client, tmp_path):
    with backend_settings(getattr(request, "param", "raftmq"), url, tmp_path) as settings:
        app.conf.update(settings)
        shop = Flaky(app, client)
        with running_worker(app, shutdown_timeout=60):
            yield shop


@pytest.mark.parametrize("shop", ["raftmq", long_case("redis")], indirect=True)
def test_first_id_gets_result_however_the_retry_reaches_it(shop):
    one = shop.price.si(1)
    for then, value in (
        (lambda task: 7, 7),
        (lambda task: task.request.retries or task.retry(countdown=0), 1),
        (lambda task: task.replace(shop.price.si(3)), 3),
        (lambda task: task.replace(shop.price.si(3) | shop.double.s()), 6),
        (lambda task: task.replace(group(shop.price.si(1), shop.price.si(3))), [1, 3]),
    ):
        shop.then = None
        first = chord([one.clone(), one.clone()], shop.flaky.s())().id
        second = shop.retry(first)
        history_of(shop.client, second, 1)
        assert shop.outcome(first) == "FAILURE"
        shop.then = then
        shop.wait_for(shop.retry(second), value)
        assert shop.outcome(first) == value
        assert shop.retry(first) == second


def test_copy_calls_no_callback_and_is_erased_with_the_failed_run(shop):
    first = shop.flaky.apply_async(link=shop.total.s()).id
    history_of(shop.client, first, 1)
    shop.then = lambda task: [7]
    shop.wait_for(shop.retry(first), [7])
    shop.settle()
    assert (shop.outcome(first), shop.bodies) == ([7], [[7]])
    erase_runs(shop.client, TaskFilter(task="original.flaky"))
    assert shop.outcome(first) == "PENDING"


def test_copy_is_stored_first_so_that_a_crash_cannot_lose_it(shop, monkeypatch):
    first = shop.flaky.delay().id
    history_of(shop.client, first, 1)
    kind, ids = type(shop.app.backend), []
    store = kind._store_result

    def observed(backend, id, *args, **options):
        ids.append(id)
        return store(backend, id, *args, **options)

    monkeypatch.setattr(kind, "_store_result", observed)
    shop.then = lambda task: 7
    shop.wait_for(second := shop.retry(first), 7)
    assert ids == [first, second]


def test_id_that_no_longer_holds_the_failure_keeps_its_state(shop, monkeypatch):
    monkeypatch.setattr(original_results, "SLACK_MS", 0)
    backend = shop.app.backend
    for state, change in {
        "PENDING": backend.forget,
        "STARTED": backend.mark_as_started,
        "FAILURE": lambda own: backend.mark_as_failure(own, OSError()),
    }.items():
        shop.then = None
        first = shop.flaky.delay().id
        history_of(shop.client, first, 1)
        shop.then = lambda task, change=change: [change(task.request.parent_id), 7][1]
        shop.wait_for(shop.retry(first), 7)
        assert shop.outcome(first) == state


def test_id_that_was_sent_again_keeps_the_result_of_its_new_call(shop):
    first = shop.flaky.delay().id
    history_of(shop.client, first, 1)
    shop.then = lambda task: [shop.price.apply_async([3], task_id=first), 7][1]
    shop.wait_for(shop.retry(first), 7)
    history_of(shop.client, first, 2)
    shop.wait_for(first, 3)
    erase_runs(shop.client, TaskFilter(task="original.flaky"))
    assert shop.outcome(first) == 3


@pytest.mark.parametrize("shop", ["raftmq", long_case("redis")], indirect=True)
def test_copy_replaces_a_failure_with_custom_data(shop):
    def store_and_ignore(task):
        task.update_state(state="FAILURE", meta={"reason": "declined"})
        raise Ignore

    shop.then = store_and_ignore
    first = shop.flaky.delay().id
    history_of(shop.client, first, 1)
    shop.then = lambda task: 7
    shop.wait_for(shop.retry(first), 7)
    assert shop.outcome(first) == 7


@pytest.mark.parametrize("compression", [None, long_case("zlib")])
def test_part_of_chord_keeps_its_failure(shop, compression):
    part = shop.flaky.s().set(task_id="part", compression=compression)
    chord([part, shop.price.s(1)], shop.total.s())()
    history_of(shop.client, "part", 1)
    shop.then = lambda task: 7
    shop.wait_for(shop.retry("part", skip_errbacks=False), 7)
    assert shop.outcome("part") == "FAILURE"
