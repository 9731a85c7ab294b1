"""Tasks for the tests of awaitable results."""

import asyncio
import os

from celery import Celery, shared_task

from kombu_transport.aio import send
from tests.support.celery_app import URL

app = Celery("aio", broker=os.environ.get(URL), backend=os.environ.get(URL), set_as_current=False)


@app.task(name="add")
def add(a, b):
    return a + b


@app.task(name="total")
def total(numbers):
    return sum(numbers)


@app.task(name="fail")
def fail(*_):
    raise KeyError("failed")


@app.task(name="flaky", bind=True)
def flaky(self):
    if self.request.retries < 2:
        raise self.retry(countdown=0)
    return self.request.retries


@shared_task(name="aio.parent_id", bind=True)
def parent_id(self):
    return self.request.parent_id


@app.task(name="send_child")
def send_child():
    return asyncio.run(send(parent_id.s())).id


@app.task(name="await_child")
def await_child():
    async def call():
        return await (await send(add.s(1, 2)))

    return asyncio.run(call())
