"""Tests of concurrent result readers: threads, result sets and several backend objects."""

import threading
import time
import uuid
from collections.abc import Callable, Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from typing import Any

import pytest
from celery import Celery, states
from celery.result import GroupResult, ResultSet

from tests.support.cluster import Cluster, eventually

pytestmark = pytest.mark.slow

SOON_S = 20.0
ADAPTER = "kombu_transport.results:RaftMQBackend+"

MakeApp = Callable[..., Celery]


@pytest.fixture
def make_app(single: Cluster) -> MakeApp:
    """A factory for applications whose backend is created on first access."""

    def make(**settings: Any) -> Celery:
        app = Celery(uuid.uuid4().hex, broker=single.url, set_as_current=False)
        app.conf.update(result_backend=ADAPTER + single.url, **settings)
        return app

    return make


@pytest.fixture
def app(make_app: MakeApp) -> Celery:
    return make_app()


@pytest.fixture
def pool() -> Iterator[ThreadPoolExecutor]:
    with ThreadPoolExecutor(8) as pool:
        yield pool


def stored(app: Celery, value: Any, state: str = states.SUCCESS) -> str:
    """Store a result under a new task id and return the id."""
    id = uuid.uuid4().hex
    app.backend.store_result(id, value, state)
    return id


# --- threads ------------------------------------------------------------------------------


def test_result_reaches_reader_that_starts_waiting_during_notification(
    app: Celery, pool: ThreadPoolExecutor
) -> None:
    id = stored(app, 7)
    first, second, third = (app.AsyncResult(id) for _ in range(3))
    others: list[Future[Any]] = []
    heard: list[Any] = []
    tell = first._maybe_set_cache

    def hold(meta: Any) -> Any:
        others.append(pool.submit(second.get, timeout=SOON_S))
        waiting = app.backend.result_consumer.waiting
        eventually(lambda: any(one is second for one in waiting.for_task(id)), SOON_S, "it to wait")
        third.then(lambda result: heard.append(result.result))
        return tell(meta)

    first._maybe_set_cache = hold
    assert first.get(timeout=SOON_S) == 7
    assert [one.result() for one in others] == [7]
    assert app.AsyncResult(id).get(timeout=SOON_S) == 7
    assert heard == [7]


def test_result_reaches_group_that_starts_waiting_during_notification(
    app: Celery, pool: ThreadPoolExecutor
) -> None:
    id = stored(app, 7)
    first = app.AsyncResult(id)
    groups: list[Future[Any]] = []
    tell = first._maybe_set_cache

    def hold(meta: Any) -> Any:
        group = GroupResult("group", [app.AsyncResult(id)], app=app)
        groups.append(pool.submit(group.get, timeout=SOON_S))
        eventually(lambda: app.backend.result_consumer.drainer._sleepers, SOON_S, "it to wait")
        return tell(meta)

    first._maybe_set_cache = hold
    assert first.get(timeout=SOON_S) == 7
    assert [one.result() for one in groups] == [[7]]


def test_threads_repeatedly_read_same_result(app: Celery, pool: ThreadPoolExecutor) -> None:
    id, ends = stored(app, 7), time.monotonic() + 1.0

    def read() -> int:
        count = 0
        while not count or time.monotonic() < ends:  # a thread may start late
            assert app.AsyncResult(id).get(timeout=SOON_S) == 7
            count += 1
        return count

    assert all(one.result() for one in [pool.submit(read) for _ in range(4)])


def test_each_waiter_receives_every_state_once(app: Celery, pool: ThreadPoolExecutor) -> None:
    id = stored(app, None, states.STARTED)
    heard: list[list[str]] = [[], []]
    waiting = []
    for mine in heard:

        def hear(meta: Any, mine: list[str] = mine) -> None:
            mine.append(meta["status"])

        result = app.AsyncResult(id)
        waiting.append(pool.submit(result.get, timeout=SOON_S, on_message=hear))
        eventually(lambda mine=mine: mine, SOON_S, "the state of now")  # type: ignore[misc]
    app.backend.store_result(id, 8, states.SUCCESS)
    assert [one.result() for one in waiting] == [8, 8]
    assert heard == [[states.STARTED, states.SUCCESS]] * 2


# --- several backend objects --------------------------------------------------------------


def test_threads_racing_to_create_backend_all_get_results(
    make_app: MakeApp, pool: ThreadPoolExecutor
) -> None:
    ids = [stored(make_app(), n) for n in range(3)]
    app, together = make_app(), threading.Barrier(4)
    make_backend = app._get_backend

    def make_together() -> Any:
        """Let each thread create its own backend. Celery keeps the last one."""
        made = make_backend()
        time.sleep(together.wait(SOON_S) * 0.1)
        return made

    app._get_backend = make_together

    def wait() -> Any:
        results = GroupResult(uuid.uuid4().hex, [app.AsyncResult(id) for id in ids], app=app)
        together.wait(SOON_S)
        return results.get(timeout=SOON_S)

    assert [one.result() for one in [pool.submit(wait) for _ in range(4)]] == [[0, 1, 2]] * 4


def test_results_bound_to_another_backend_object_are_notified(
    app: Celery, make_app: MakeApp, pool: ThreadPoolExecutor
) -> None:
    """Such results occur when threads race to create an application's backend."""
    early = app._get_backend()
    assert early is not app.backend
    one, other = (app.AsyncResult(stored(app, n), backend=early) for n in (1, 2))
    heard: list[Any] = []
    one.then(lambda result: heard.append(result.result))
    assert GroupResult("group", [one, other], app=app).get(timeout=SOON_S) == [1, 2]
    assert heard == [1]


def test_result_set_may_span_applications(app: Celery, make_app: MakeApp) -> None:
    pickling = make_app(result_serializer="pickle", accept_content=["pickle"])
    distant = make_app(result_backend_transport_options={"connection_name": "of its own"})
    apps = (app, pickling, distant)
    assert distant.backend.link is not app.backend.link
    results = [each.AsyncResult(stored(each, n)) for n, each in enumerate(apps)]
    assert ResultSet(results, app=app).get(timeout=SOON_S) == [0, 1, 2]
    assert not app.backend.result_consumer._watched


def test_result_set_accepts_results_added_later(app: Celery) -> None:
    results = ResultSet([], app=app)
    results.update([app.AsyncResult(stored(app, n)) for n in range(2)])
    assert results.get(timeout=SOON_S) == [0, 1]
