"""Checks django-tenants without tenant-schemas-celery. See `test_django_tenants.py`."""

from __future__ import annotations

import asyncio
import sys
import threading

import pytest
from asgiref.sync import ThreadSensitiveContext, async_to_sync, sync_to_async
from django.conf import settings
from django.core.cache import cache
from django.db import connection, transaction

from raftmq import AsyncCache, Client
from raftmq.aio import send, wait
from raftmq.errors import ConfigError
from raftmq.outbox import outbox
from tests.kombu_transport.tenants import plain_tasks as tasks
from tests.kombu_transport.tenants.project import SOON_S, TENANTS, for_each, running_project, values
from tests.kombu_transport.tenants.views import HANDLERS, serve


@pytest.fixture(scope="module", autouse=True)
def worker(tmp_path_factory):
    with running_project(tasks, tmp_path_factory.mktemp("worker")):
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
