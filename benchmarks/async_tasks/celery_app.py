"""The task for Celery, with `async_task` or with `asyncio.run()`."""

import asyncio
import os
from collections.abc import AsyncIterator
from typing import Any

from celery import Celery

from benchmarks.async_tasks import workload

app = Celery("bench", broker=workload.BROKER)
app.conf.task_default_queue = workload.QUEUE
if workload.STORES_RESULTS:
    app.conf.result_backend = workload.BROKER

if os.environ["ASYNC_SAFE"]:
    from raftmq import safe_defaults

    safe_defaults(app)

if os.environ["ASYNC_STYLE"] == "async_task":
    from raftmq import async_task
    from raftmq.aio import resource

    @resource
    async def http() -> AsyncIterator[Any]:
        async with workload.new_client() as client:
            yield client

    @app.task(name="fetch")
    @async_task
    async def fetch(number: int) -> int:
        return await workload.fetch(await http())

else:

    async def fetch_with_own_client() -> int:
        async with workload.new_client() as client:
            return await workload.fetch(client)

    @app.task(name="fetch")
    def fetch(number: int) -> int:
        return asyncio.run(fetch_with_own_client())


if __name__ == "__main__":
    from raftmq import publish_together

    with publish_together(app):
        for number in range(workload.TASKS):
            fetch.delay(number)
