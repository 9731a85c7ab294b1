"""The project without tenant-schemas-celery, whose tasks select their own schemas."""

import time
from types import SimpleNamespace

import django
from celery import Celery, uuid
from django.apps import apps
from django.db import connection
from django_tenants.utils import schema_context

from raftmq import AsyncCache, app_cache, async_task, singleton, unique
from raftmq.aio import run_sync, send

app = Celery("plain")
app.config_from_object("django.conf:settings", namespace="CELERY")
django.setup()
Invoice = apps.get_model("billing.Invoice")
owners = app_cache(app, "plain")


def owner_of(invoice):
    return Invoice.objects.get(pk=invoice).owner


memoized_owner = owners.memoize()(owner_of)


@owners.memoize()
def memoized_schema():
    return connection.schema_name


@app.task
def read(schema, invoice):
    with schema_context(schema):
        return owner_of(invoice)


@app.task
def read_memoized(schema, invoice):
    outside = memoized_schema()
    with schema_context(schema):
        return memoized_owner(invoice), outside


@app.task
@async_task
async def read_async(schema, invoice):
    @AsyncCache(owners).memoize()
    async def awaited_owner(invoice):
        return (await Invoice.objects.aget(pk=invoice)).owner

    await run_sync(lambda: connection.set_schema(schema))
    try:
        return await awaited_owner(invoice)
    finally:
        await run_sync(lambda: connection.set_schema_to_public())


@app.task
def delegate(schema, invoice):
    return read.apply_async([schema, invoice], headers={"x-deduplication-id": "delegated"}).id


@unique(app.task, key="invoice", quiet=3600)
def render(schema, invoice, version):
    return f"{read(schema, invoice)} {version}"


@singleton(app.task, bind=True)
def lock_name(self):
    return self._own_hold().lock.name


# --- a worker whose tasks leave their schemas selected ---

_TENANTS = {name: SimpleNamespace(schema_name=name) for name in ("north", "south")}


@app.task
def select(schema):
    connection.set_tenant(_TENANTS[schema])  # the same object each time, as from a cache


@app.task(bind=True)
def scope_of(self):
    return self.request.get("raftmq_scope")


def _send_each_kind():
    once = scope_of.apply_async(headers={"x-deduplication-id": uuid()})
    return [scope_of.delay().id, once.id, unique_scope.delay(uuid()).id]


@unique(app.task, bind=True)
def unique_scope(self, _key):
    return self.request.get("raftmq_scope")


@app.task
def send_tasks(schema=None):
    with schema_context("south"):  # restores the previous tenant
        pass
    if schema:
        select(schema)
    return _send_each_kind()


@app.task
@async_task
async def send_async(schema=None):
    if schema:
        await run_sync(select, schema)
    once = scope_of.apply_async(headers={"x-deduplication-id": uuid()})
    return [once.id, (await send(scope_of.s())).id]


@app.task
def call_singleton():
    return lock_name()


@app.task
def fail(after):
    time.sleep(after)
    raise ValueError


@app.task
def report(request, error, traceback):
    """An errback that stores the IDs of its tasks, and leaves a schema selected."""
    app.backend.store_result(f"{request.id}-sent", _send_each_kind(), "SUCCESS")
    select("north")


@singleton(app.task, bind=True)
def retry_in_schema(self):
    if not self.request.retries:
        select("north")
        raise self.retry(countdown=0)
    return self._own_hold().lock.name
