"""A task that shares an HTTP client and an asyncpg pool, and that sometimes fails or retries."""

import os
from collections.abc import AsyncIterator
from typing import Any

import asyncpg
from celery import Celery

from benchmarks.async_tasks import workload
from raftmq import async_task, publish_together, safe_defaults
from raftmq.aio import resource, run_sync

app = Celery("soak", broker=workload.BROKER, backend=workload.BROKER)
safe_defaults(app)


@resource
async def http() -> AsyncIterator[Any]:
    async with workload.new_client() as client:
        yield client


@resource
async def database() -> AsyncIterator[Any]:
    async with asyncpg.create_pool(os.environ["ASYNC_DATABASE"], max_size=20, ssl=False) as pool:
        yield pool


@app.task(name="soak", bind=True, soft_time_limit=120)
@async_task
async def soak(self: Any, plan: str) -> int:
    if plan == "retry" and not self.request.retries:
        raise await run_sync(self.retry, countdown=0.1)
    size, pool = await workload.fetch(await http()), await database()
    if plan == "timeout":
        await pool.execute("SELECT pg_sleep(3600)")
    await pool.execute("SELECT $1::int", size)
    if plan == "fail":
        raise ValueError("planned")
    return size


if __name__ == "__main__":
    plans = {1: "fail", 34: "fail", 17: "retry", 67: "retry", 50: "timeout"}
    with publish_together(app):
        for number in range(workload.TASKS):
            plan = plans.get(number % 100, "succeed")
            soak.apply_async((plan,), soft_time_limit=0.5 if plan == "timeout" else 120)
