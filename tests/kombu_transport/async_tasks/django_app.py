"""An async task that uses Django's async ORM. Only workers import this."""

import asyncio
import json
import os
from contextlib import nullcontext

import django
from celery import Celery
from django.conf import settings
from django.db import connection, models
from django.db.models.expressions import RawSQL

from raftmq import async_task
from tests.kombu_transport.async_tasks.app import note
from tests.support.celery_app import CONFIGURATION, URL

configuration = json.loads(os.environ[CONFIGURATION])
os.environ["DJANGO_SETTINGS_MODULE"] = __name__  # enables Celery's support for Django
settings.configure(DATABASES={"default": configuration["database"]})
django.setup()

app = Celery("django", broker=os.environ[URL])
app.conf.update(configuration)


class Database(models.Model):
    datname = models.TextField(primary_key=True)

    class Meta:
        app_label, db_table, managed = "tests", "pg_database", False


async def select(expression):
    return (await Database.objects.annotate(value=RawSQL(expression, ())).afirst()).value


@app.task(name="query", bind=True)
@async_task
async def query(self, hangs=False):
    """Wait for the test's lock in a query, and return the server process of two other queries."""
    try:
        before = await select("pg_backend_pid()")
        await asyncio.sleep(3600 if hangs else 0)
        await select("pg_advisory_xact_lock_shared(1)")
        return before, await asyncio.create_task(select("pg_backend_pid()"))
    finally:
        note(self.request.id, "cleaned")


def execute_in_c(_execute, statement, *_):
    """Wait in libpq, which ignores signals, as psycopg2 does."""
    connection.connection.pgconn.exec_(statement.encode())


@app.task(name="sleep in thread", bind=True)
@async_task
async def sleep_in_thread(self, seconds, is_in_c=False):
    def sleep():
        try:
            wrapper = connection.execute_wrapper(execute_in_c) if is_in_c else nullcontext()
            with wrapper, connection.cursor() as cursor:
                cursor.execute(f"SELECT pg_sleep({seconds})")
        finally:
            note(self.request.id, "returned")

    await asyncio.to_thread(sleep)
