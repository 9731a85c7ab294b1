"""Checks django-tenants without tenant-schemas-celery. See `test_django_tenants.py`."""

import asyncio
import sys
import threading

import pytest
from asgiref.sync import ThreadSensitiveContext, async_to_sync, sync_to_async
from django.conf import settings
from django.core.cache import cache
from django.db import connection, transaction
from django_tenants.utils import schema_context

from raftmq import AsyncCache, Client
from raftmq.aio import send, wait
from raftmq.errors import ConfigError
from raftmq.outbox import outbox
from tests.kombu_transport.tenants import plain_tasks as tasks
from tests.kombu_transport.tenants.project import SOON_S, TENANTS, for_each, running_project, values
from tests.kombu_transport.tenants.views import HANDLERS, serve


@pytest.fixture(scope="module", autouse=True)
def worker(tmp_path_factory):
    """One pool process, so that each task has the connection of the one before it."""
    with running_project(tasks, tmp_path_factory.mktemp("worker"), concurrency=1):
        yield
    assert "tenant_schemas_celery" not in sys.modules


def call_of(task, *args, **headers):
    return task.s(connection.schema_name, 1, *args).set(headers=headers)


def test_memoized_results_are_separate_in_every_kind_of_cache():
    with Client(settings.URL) as client:
        for each in (tasks.owners, cache.raftmq, client.cache("own")):
            memoized = each.memoize()(tasks.owner_of)
            assert for_each(lambda memoized=memoized: memoized(1)) == TENANTS


def test_async_view_has_its_own_memoized_results():
    @AsyncCache(tasks.owners).memoize(name="in a view")
    async def owner(invoice):
        return (await tasks.Invoice.objects.aget(pk=invoice)).owner

    async def view():
        return await owner(1), await owner.forget(2), await owner(1)

    assert for_each(async_to_sync(view)) == [(t, False, t) for t in TENANTS]
    assert for_each(lambda: async_to_sync(owner.forget)(1)) == [True, True]


def test_task_memoizes_for_the_schema_that_it_has_selected():
    assert for_each(tasks.memoized_schema) == TENANTS
    results = for_each(lambda: call_of(tasks.read_memoized).delay())
    assert values(results) == [[t, "public"] for t in TENANTS]
    assert values(for_each(lambda: call_of(tasks.read_async).delay())) == TENANTS


@pytest.mark.parametrize("way", ["delay", "async view", "blocking async view", "outbox"])
def test_deduplication_is_per_tenant(way):
    async def view(call):
        return await wait(await send(call) if way == "async view" else call.delay(), SOON_S)

    def read():
        call = call_of(tasks.read, **{"x-deduplication-id": way})
        if "async view" in way:
            return async_to_sync(view)(call)
        if way == "outbox":
            with transaction.atomic(), outbox():
                result = call.delay()
            return result.get(SOON_S)
        return call.delay().get(SOON_S)

    assert for_each(read) == TENANTS


def test_concurrent_asgi_requests_have_their_own_scopes():
    async def request(tenant):
        async with ThreadSensitiveContext():  # as Django's handler does
            await sync_to_async(lambda: connection.set_schema(tenant))()
            result = tasks.read.apply_async([tenant, 1], headers={"x-deduplication-id": "asgi"})
            return await wait(result, SOON_S)

    async def serve():
        return await asyncio.gather(*map(request, TENANTS))

    assert asyncio.run(serve()) == TENANTS


def test_blocking_call_fails_if_its_tenant_cannot_be_determined(monkeypatch):
    monkeypatch.setattr("broker.client.scopes.QUERY_THREAD_S", 0.05)

    async def view():
        release = threading.Event()
        busy = asyncio.create_task(sync_to_async(release.wait)())
        await asyncio.sleep(0)
        try:
            with pytest.raises(ConfigError):
                tasks.read.apply_async(["north", 1], headers={"x-deduplication-id": "busy"})
        finally:
            release.set()
            await busy

    asyncio.run(view())


def test_tasks_pass_on_their_scope():
    sent = values(for_each(lambda: call_of(tasks.delegate).delay()))
    assert values(map(tasks.app.AsyncResult, sent)) == TENANTS


def test_unique_calls_merge_within_a_tenant():
    old = for_each(lambda: call_of(tasks.render, "old").delay())
    for_each(lambda: call_of(tasks.render, "new", **{"x-unique-quiet": 0}).delay())
    assert values(old) == ["north new", "south new"]


def test_each_tenant_has_its_own_locks():
    results = [*for_each(tasks.lock_name.delay), tasks.lock_name.delay()]
    assert values(results) == ["() scope=north", "() scope=south", "()"]


def _echo(value):
    return value


@pytest.mark.parametrize("handler", HANDLERS)
def test_blocking_calls_in_async_view_have_its_tenant(handler):
    memoized = [each.memoize(name=handler, key=())(_echo) for each in (tasks.owners, cache.raftmq)]

    def view(schema):
        once = tasks.read.apply_async([schema, 1], headers={"x-deduplication-id": f"in {handler}"})
        sent = once, tasks.render.delay(schema, 1, handler), tasks.lock_name.delay()
        return [each(schema) for each in memoized], [each.id for each in sent]

    answers = serve(handler, view)
    for_each(lambda: call_of(tasks.render, "new", **{"x-unique-quiet": 0}).delay())
    for tenant, (cached, ids) in zip(TENANTS, answers, strict=True):
        assert cached == [tenant, tenant]
        results = values(map(tasks.app.AsyncResult, ids))
        assert results == [tenant, f"{tenant} new", f"() scope={tenant}"]


# --- schemas that earlier tasks have left selected; these tests come last for that reason ---


@pytest.fixture
def after_north():
    """Return a function that runs a call, sent from a schema, after a task has selected north."""

    def run(call, schema="public"):
        tasks.select.delay("north").get(SOON_S)
        return schema_context(schema)(call.delay)().get(SOON_S)

    return run


def scopes_of(ids):
    return set(values(map(tasks.app.AsyncResult, ids)))


def test_singleton_lock_ignores_the_schema_of_an_earlier_task(after_north):
    for task in (tasks.lock_name, tasks.call_singleton, tasks.retry_in_schema):
        assert after_north(task) == "()"
        assert after_north(task, "south") == "() scope=south"


@pytest.mark.parametrize("task", [tasks.send_tasks, tasks.send_async], ids=["sync", "async"])
def test_sent_tasks_ignore_the_schema_of_an_earlier_task(after_north, task):
    assert scopes_of(after_north(task)) == {None}
    assert scopes_of(after_north(task, "south")) == {"south"}
    for schema in TENANTS:
        assert scopes_of(after_north(task.s(schema))) == {schema}


def test_successor_has_the_scope_of_its_workflow(after_north):
    for first in (tasks.scope_of.si(), tasks.select.si("south")):
        assert after_north(first | tasks.scope_of.si()) is None
    assert after_north(tasks.select.si("north") | tasks.scope_of.si(), "south") == "south"


@pytest.mark.parametrize("options", [{}, {"time_limit": 0.1}], ids=["raised", "killed"])
def test_errback_ignores_the_schema_of_an_earlier_task_or_errback(after_north, options):
    for schema, scope in [("south", "south"), ("public", None), ("south", "south")]:
        after_north(tasks.scope_of)
        call = tasks.fail.s(SOON_S if options else 0).set(**options).on_error(tasks.report.s())
        failed = schema_context(schema)(call.delay)()
        assert scopes_of(tasks.app.AsyncResult(f"{failed.id}-sent").get(SOON_S)) == {scope}


def test_memoized_value_belongs_to_the_schema_that_an_earlier_task_left(after_north):
    assert after_north(tasks.read_memoized.s("south", 1)) == ["south", "north"]
