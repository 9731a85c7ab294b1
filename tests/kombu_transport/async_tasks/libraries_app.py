"""Coroutines that use real libraries, and two tasks that run them. Only workers import this."""

import asyncio
import sys
import threading
from collections import Counter, defaultdict

import anyio
import asyncpg
import httpx
import psycopg
from asgiref.sync import sync_to_async
from django.db import transaction
from sqlalchemy import text
from sqlalchemy.ext.asyncio import AsyncSession, create_async_engine
from starlette.concurrency import run_in_threadpool

from raftmq import async_task
from raftmq.aio import resource
from tests.kombu_transport.async_tasks.app import note
from tests.kombu_transport.async_tasks.django_app import Database, app, select

ADDRESS = "{USER}@{HOST}:{PORT}/{NAME}".format(**app.conf.database)
arrived, complete = Counter(), defaultdict(threading.Event)


@resource
async def http():
    async with httpx.AsyncClient(base_url=app.conf.server, trust_env=False, timeout=None) as client:
        yield client


@resource
async def pool():
    async with asyncpg.create_pool(f"postgresql://{ADDRESS}", min_size=1, max_size=4) as opened:
        yield opened


@resource
async def engine():
    yield (opened := create_async_engine(f"postgresql+asyncpg://{ADDRESS}", max_overflow=0))
    await opened.dispose()


def query(expression):
    with psycopg.connect(f"postgresql://{ADDRESS}") as connection:
        return connection.execute(f"SELECT {expression}").fetchone()[0]


async def with_asyncpg(expression):
    async with (await pool()).acquire() as connection, connection.transaction():
        return await connection.fetchval(f"SELECT {expression}")


async def with_sqlalchemy(expression):
    async with AsyncSession(await engine()) as session, session.begin():
        return await session.scalar(text(f"SELECT {expression}"))


async def with_django(expression):
    return await select(expression)


@sync_to_async
def with_django_transaction(expression):
    with transaction.atomic():
        return Database.objects.raw(f"SELECT datname, {expression} AS x FROM pg_database")[0].x


async def with_thread(expression):
    return await asyncio.to_thread(query, expression)


async def with_starlette(expression):
    return await run_in_threadpool(query, expression)


async def with_task_group(expression):
    async with asyncio.TaskGroup() as group:
        parts = [group.create_task(each(expression)) for each in (with_asyncpg, with_sqlalchemy)]
    return max(each.result() for each in parts)


async def with_anyio_group(expression):
    values = []

    async def add(way):
        values.append(await way(expression))

    async with anyio.create_task_group() as group:
        group.start_soon(add, with_asyncpg)
        group.start_soon(add, with_django)
    return max(values)


async def with_timeout(_):
    with anyio.move_on_after(0.2) as scope:
        await with_sqlalchemy("pg_sleep(30)")
    return [scope.cancelled_caught, await with_sqlalchemy("1")]


async def with_httpx(_):
    responses = await asyncio.gather(*[(await http()).get("/") for _ in range(3)])
    return [each.status_code for each in responses]


async def with_subprocess(_):
    return (await anyio.run_process([sys.executable, "-S", "-c", "print(7)"])).stdout.decode()


def calling(way, expression):
    return globals()[f"with_{way}"](expression)


RULES = {"throws": (ExceptionGroup,), "shared": False}


def described(run):
    """The result backend cannot restore every error, so return its type as Celery would get it."""

    def call(way, expression):
        try:
            return run(way, expression)
        except Exception as error:  # noqa: BLE001
            return type(error).__name__

    return call


@app.task(name="alone", **RULES)
@described
def alone(way, expression):
    return asyncio.run(calling(way, expression))


@app.task(name="shared", **RULES)
@described
@async_task
async def shared(way, expression):
    return await calling(way, expression)


@app.task(name="repeat", bind=True)
@async_task
async def repeat(self, way):
    note(self.request.id, "started")
    await calling(way, "1")
    note(self.request.id, "connected")
    while True:
        await calling(way, "pg_sleep(0.05)::text")


@app.task(name="neighbor")
@async_task
async def neighbor(meeting, size):
    """Occupy a slot and a thread of each kind, until `size` tasks have arrived."""
    arrived[meeting] += 1
    note(meeting, "arrived")
    if arrived[meeting] == size:
        complete[meeting].set()
    wait = complete[meeting].wait
    calls = asyncio.to_thread(wait), anyio.to_thread.run_sync(wait), sync_to_async(wait)()
    return all(await asyncio.gather(*calls))
