"""Tests for tenants that travel in a fairness key, or in a header of the application's own."""

import asyncio
import uuid
from concurrent.futures import ThreadPoolExecutor
from contextvars import ContextVar

import pytest
from celery import Celery, Task, chord, signals

from broker.client import scopes
from broker.client.scopes import scoped_name
from broker.errors import ConfigError
from kombu_transport import app_cache, singleton, unique
from kombu_transport.runtime.tenants import current_scope
from raftmq import AsyncCache, Client
from raftmq.pytest_plugin import _raftmq_node, raftmq_url, raftmq_worker

__all__ = ["_raftmq_node", "raftmq_url", "raftmq_worker"]

TENANTS = ["north", "south"]
NOW = {"x-unique-quiet": 0}
tenant = ContextVar("tenant", default=None)


class TenantTask(Task):
    """Never resets the tenant, so the worker keeps that of its last task."""

    def apply_async(self, *args, headers=None, **options):
        headers = {**(headers or {}), "shop": tenant.get()}
        return super().apply_async(*args, headers=headers, **options)

    def __call__(self, *args, **kwargs):
        tenant.set(self.request.shop)
        return super().__call__(*args, **kwargs)


def for_each(call):
    try:
        return [(tenant.set(each), call())[1] for each in TENANTS]
    finally:
        tenant.set(None)


def values(results):
    return [each.get(30) for each in results]


def render(version):
    return f"{tenant.get()} {version}"


@pytest.fixture
def app():
    with Celery("shop", set_as_current=False, task_cls=TenantTask) as app:
        yield app


@pytest.mark.slow
def test_scope_separates_unique_calls_and_their_successors(app, raftmq_worker):
    app.conf.raftmq_scope = tenant.get
    task = unique(app.task, key=(), quiet=3600, shared=False)(render)
    follow = app.task(name="follow", shared=False)(render)
    raftmq_worker(app)
    chains = for_each(lambda: (task.s("old") | follow.s()).delay())
    assert values(for_each(lambda: task.apply_async(["new"], headers=NOW))) == [
        "north new",
        "south new",
    ]
    assert values(chains) == ["north north new", "south south new"]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("across", "expected"), [(False, ["north new", "south new"]), (True, ["south new"] * 2)]
)
def test_send_task_merges_with_calls_of_its_routed_key(app, raftmq_worker, across, expected):
    app.conf.task_routes = [lambda *_, **__: {"headers": {"x-key": tenant.get()}}]
    task = unique(app.task, key=(), quiet=3600, across_tenants=across, shared=False)(render)

    def send_by_name():
        quiet_ms = 3_600_000 if across and tenant.get() == "north" else 0
        headers = {"x-unique-task": task.unique_id(""), "x-unique-quiet": quiet_ms}
        return app.send_task(task.name, ["new"], headers={**headers, "shop": tenant.get()})

    raftmq_worker(app)
    assert values(for_each(lambda: task.delay("old")) + for_each(send_by_name)) == expected * 2


@pytest.mark.slow
@pytest.mark.parametrize("has_scope", [False, True])
def test_locks_and_deduplication_change_only_with_a_scope(app, raftmq_worker, has_scope):
    app.conf.raftmq_scope = tenant.get if has_scope else None

    @singleton(app.task, bind=True, shared=False)
    def own(self, invoice):
        return self._own_hold().lock.name

    @singleton(app.task, bind=True, shared=False, across_tenants=True)
    def common(self, invoice):
        return self._own_hold().lock.name

    def call(task, **headers):
        return values(
            for_each(lambda: task.apply_async([1], headers={"x-key": tenant.get(), **headers}))
        )

    plain = app.task(shared=False)(render)
    raftmq_worker(app)
    suffixes = [f" scope={each}" * has_scope for each in TENANTS]
    assert call(own) == [f"(invoice=1){each}" for each in suffixes]
    assert call(common) == ["(invoice=1)"] * 2
    second = "south 1" if has_scope else "north 1"
    assert call(plain, **{"x-deduplication-id": "a"}) == ["north 1", second]
    memoized = app_cache(app, "pages").memoize(name="page")(render)
    assert for_each(lambda: memoized.cache_key(1)) == [f"page(version=1){x}" for x in suffixes]


@pytest.mark.slow
@pytest.mark.parametrize("hook", ["class", "router", "signal"])
def test_chord_body_is_sent_with_the_tenant_of_its_parts(raftmq_worker, request, hook):
    def add_tenant(headers, **_):
        headers["shop"] = tenant.get()

    base = TenantTask
    if hook != "class":
        base = type("Receiver", (base,), {"apply_async": Task.apply_async})
    app = Celery("shop", set_as_current=False, task_cls=base)
    if hook == "router":
        app.conf.task_routes = [lambda *_, **__: {"headers": {"shop": tenant.get()}}]
    if hook == "signal":
        signals.before_task_publish.connect(add_tenant)
        request.addfinalizer(lambda: signals.before_task_publish.disconnect(add_tenant))
    task = app.task(shared=False)(render)
    raftmq_worker(app)
    bodies = for_each(lambda: chord([task.s(1), task.s(2)])(task.si("body")))
    assert values(bodies) == ["north body", "south body"]


@pytest.mark.slow
def test_async_memoized_results_are_separate_for_each_scope(app, raftmq_url):
    app.conf.update(raftmq_scope=tenant.get, broker_url=raftmq_url)

    @AsyncCache(app_cache(app, "pages")).memoize()
    async def page():
        return tenant.get()

    assert for_each(lambda: asyncio.run(page())) == TENANTS


@pytest.mark.slow
def test_plain_client_memoizes_for_each_scope(raftmq_url, monkeypatch):
    monkeypatch.setattr("celery._state._tls.current_app", None)  # restores it after the test
    with Celery("shop") as app, Client(raftmq_url) as client, ThreadPoolExecutor(1) as server:
        page = client.cache("plain").memoize()(render)
        assert page(1) == "None 1"
        app.conf.raftmq_scope = f"{__name__}:tenant.get"
        assert server.submit(for_each, lambda: page(1)).result() == ["north 1", "south 1"]

        @app.task(shared=False)
        def cached():
            return page(1)

        assert cached.apply(headers={"raftmq_scope": "south"}).get() == "south 1"
        assert page(1) == "None 1"


def test_schema_and_scope_do_not_collide_when_swapped(monkeypatch):
    monkeypatch.setattr("celery._state._tls.current_app", None)
    found = set()
    with Celery("shop") as app:
        for schema, scope in ("ab", "ba", (None, "a/b"), (None, "a")):
            monkeypatch.setattr(scopes, "callers_schema", lambda schema=schema: schema)
            app.conf.raftmq_scope = lambda scope=scope: scope
            found.add(scopes.callers_scope())
        app.conf.raftmq_scope = None
    assert len(found) == 4


@pytest.mark.slow
def test_schema_header_separates_deduplication_ids_without_django(app, raftmq_worker):
    task = app.task(shared=False)(render)
    raftmq_worker(app)
    results = [
        task.apply_async([each], headers={"_schema_name": each, "x-deduplication-id": "a"})
        for each in TENANTS
    ]
    assert values(results) == ["None north", "None south"]


@pytest.mark.parametrize("scope", [0, "é" * 100, uuid.UUID(int=7)])
def test_scope_may_be_a_number_string_or_uuid(app, scope):
    app.conf.raftmq_scope = lambda: scope
    assert current_scope(app) == str(scope)


@pytest.mark.parametrize(
    ("setting", "words"),
    [
        ("nowhere.tenant", "cannot import 'nowhere.tenant'"),
        (["shop"], "must be a function"),
        (object, "must be a string or a whole number"),
        (lambda: "x" * 256, "is 256 bytes long"),
    ],
)
def test_invalid_scope_is_rejected(app, setting, words):
    app.conf.raftmq_scope = setting
    with pytest.raises(ConfigError, match=words):
        current_scope(app)


def test_scoped_names_are_distinct_and_bounded():
    pairs = [("a", "b scope=c"), ("a scope=b", "c"), ("a" * 240, "b"), ("a" * 240, "c")]
    pairs += [("a", "b"), ("a scope=b", None), ("a scope=b scope=", None)]
    names = {scoped_name(name, scope, 240) for name, scope in pairs}
    assert len(names) == len(pairs) and max(map(len, names)) <= 240
