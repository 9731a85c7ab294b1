"""The project's tasks. Each reads an invoice, whose ID exists in every tenant's schema."""

import asyncio
import os
import signal
import time

import django
from django.apps import apps
from django.db import connection
from django.tasks import task as django_task
from django_tenants.utils import schema_context
from tenant_schemas_celery.app import CeleryApp

from kombu_transport import Hold, app_cache, async_task, singleton, unique
from kombu_transport.aio import send

app = CeleryApp("tenants")
app.config_from_object("django.conf:settings", namespace="CELERY")
app.set_default()
django.setup()
Invoice, Note = apps.get_model("billing.Invoice"), apps.get_model("billing.Note")


def current_schema():
    return connection.schema_name


def owner_of(invoice):
    return Invoice.objects.get(pk=invoice).owner


def is_first(text):
    return Note.objects.get_or_create(text=text)[1]


@app.task
def read(invoice):
    return owner_of(invoice)


@app.task
@async_task
async def read_async(invoice):
    """Return the owner as the ORM and a thread see it, and the IDs of two tasks that read it."""
    await asyncio.sleep(0.1)
    owners = [(await Invoice.objects.aget(pk=invoice)).owner]
    owners.append(await asyncio.to_thread(owner_of, invoice))
    return owners, [read.delay(invoice).id, (await send(read.s(invoice))).id]


@django_task
def read_in_django(invoice):
    return owner_of(invoice)


@app.task
def append(before, invoice):
    return [before, owner_of(invoice)]


@unique(app.task, key="invoice", quiet=3600)
def render(invoice, version):
    return f"{owner_of(invoice)} {version}"


@singleton(app.task, on_running="skip")
def export(invoice):
    Note.objects.create(text="exporting")
    while Note.objects.filter(text="exporting").exists():
        time.sleep(0.05)
    return owner_of(invoice)


@app_cache(app, "owners").memoize()
def memoized_owner(invoice):
    return owner_of(invoice)


@app.task
def read_memoized(invoice):
    return memoized_owner(invoice)


@app.task(bind=True)
def stumble(self, invoice, how):
    if is_first(how):
        if how == "kill":
            os.kill(os.getpid(), signal.SIGKILL)
        if how == "hang":
            signal.pause()
        if how == "retry":
            self.retry(countdown=0)
        if how == "replace":
            self.replace(read.s(invoice))
        raise Hold(0.1) if how == "hold" else ValueError(how)
    return owner_of(invoice)


@app.task(bind=True)
def queued_errback(self, task_id):
    Note.objects.create(text=f"queued {self.request.get('x-key')} {self.request.raftmq_scope}")


@app.task
def inline_errback(request, error, traceback):
    Note.objects.create(text=f"inline {connection.tenant.pk and connection.schema_name}")


@app.task
def errback_for_south(request, error, traceback):
    with schema_context("south"):
        queued_errback.delay(request.id)


@app.task(bind=True)
def whereabouts(self):
    return connection.schema_name, self.request.get("raftmq_scope")


@app.task
def send_in_public():
    with schema_context("public"):
        return whereabouts.delay().id
