"""The project without tenant-schemas-celery, whose tasks select their own schemas."""

from __future__ import annotations

import django
from celery import Celery
from django.apps import apps
from django.db import connection
from django_tenants.utils import schema_context

from raftmq import AsyncCache, app_cache, async_task, singleton, unique
from raftmq.aio import run_sync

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
