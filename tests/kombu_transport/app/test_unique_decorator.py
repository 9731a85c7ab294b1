"""Tests of the `unique` decorator's options and of the headers that it sets."""

import time
from datetime import timedelta

import pytest
from celery import Celery, Task, shared_task

from broker.errors import ConfigError
from broker.wire.unique import AT_LATEST, CALLED_AT, ID_BYTES_MAX, QUIET, UNIQUE
from kombu_transport import async_task, unique
from raftmq.pytest_plugin import _raftmq_node, raftmq_url, raftmq_worker

__all__ = ["_raftmq_node", "raftmq_url", "raftmq_worker"]


def headers_of(self, page, version=0):
    return self.request.headers


@pytest.fixture
def app():
    with Celery("unique", set_as_current=False) as app:
        app.conf.task_always_eager = True
        yield app


@pytest.fixture
def define(app):
    return lambda **options: unique(app.task, bind=True, shared=False, **options)(headers_of)


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ({"key": "pgae"}, "has no argument 'pgae'"),
        ({"key": "self"}, "has no argument 'self'; its arguments are: page, version"),
        ({"key": 1}, "key is 1"),
        ({"name": None}, "name is None"),
        ({"quiet": -1}, "quiet is -1"),
        ({"quiet": "10s"}, "quiet is '10s'"),
        ({"quiet": float("nan")}, "quiet is nan"),
        ({"at_latest": 5}, "set quiet too"),
        ({"quiet": 10, "at_latest": 5}, "at least quiet"),
    ],
)
def test_unique_rejects_invalid_option(define, options, message):
    with pytest.raises(ConfigError, match=message):
        define(**options)


ALL = sentinel("ALL")


def test_unique_accepts_omitted_argument_with_sentinel_default(app):
    @unique(app.task, bind=True, shared=False, name="sync")
    def sync(self, user, since=ALL):
        return self.request.headers[UNIQUE]

    assert sync.delay(1).get() == "sync(since=default(ALL),user=1)"
    assert sync.delay(1, None).get() == "sync(since=null,user=1)"


def test_unique_rejects_use_without_task_decorator(define):
    for mistake in (headers_of, define()):
        with pytest.raises(ConfigError, match=r"write @unique\(app.task"):
            unique(mistake)


@pytest.mark.parametrize(
    ("key", "distinct"), [(None, 3), ("page", 2), ((), 1), (lambda page, version=0: page, 2)]
)
def test_unique_id_depends_on_key_only(define, key, distinct):
    task = define(key=key)
    calls = [task.delay("a"), task.delay(page="a", version=0), task.delay("a", 1), task.delay("b")]
    assert len({call.get()[UNIQUE] for call in calls}) == distinct


def test_long_unique_ids_are_shortened_and_stay_distinct(define):
    ids = {define().unique_id("é" * 300 + end) for end in "ab"}
    assert len(ids) == 2 and all(len(id.encode()) <= ID_BYTES_MAX for id in ids)


def test_unique_adds_delays_to_callers_headers(define):
    task = define(quiet=timedelta(seconds=1.5), at_latest=60)
    assert task.apply_async(["a"], headers={"x-key": "k"}).get() == {
        CALLED_AT: pytest.approx(time.time() * 1000, abs=60_000),
        "x-key": "k",
        UNIQUE: task.unique_id("a"),
        QUIET: 1500,
        AT_LATEST: 60_000,
    }


def test_unique_keeps_apply_async_of_base_class(define):
    class Traced(Task):
        def apply_async(self, *args, headers, **options):
            return super().apply_async(*args, headers={**headers, "trace": 1}, **options)

    assert define(base=Traced).delay("a").get().keys() == {UNIQUE, CALLED_AT, "trace"}


@pytest.mark.slow
def test_shared_task_is_debounced_with_pytest_fixtures(raftmq_worker):
    app, runs = Celery("unique", set_as_current=False), []

    @unique(shared_task, key="page", quiet=3600)
    def index(page, version):
        runs.append(version)
        return version

    raftmq_worker(app)
    task = app.tasks[index.name]
    calls = [task.delay("a", 1), task.apply_async(("a", 2), headers={QUIET: 0})]
    assert [call.get(timeout=30) for call in calls] == [2, 2]
    assert runs == [2]


def test_key_of_bound_async_task_with_autoretry_has_the_named_argument(app):
    @unique(app.task, key="page", name="render", bind=True, shared=False, autoretry_for=(OSError,))
    @async_task
    async def render(self, page, version=0):
        pass

    assert render.unique_id("home", 7) == 'render(page="home")'
