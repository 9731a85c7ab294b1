"""Tasks for a worker that uses celery-aio-pool."""

import asyncio
from functools import partial

from celery import Task

from kombu_transport import async_task, resumable, singleton
from tests.kombu_transport.interruptions.app import app, run


@app.task(name="coroutine", shared=False)
async def coroutine(name):
    await asyncio.sleep(0)
    return run(name)


@singleton(partial(app.task, name="singleton"), shared=False, bind=True)
async def with_lock(self, name):
    await asyncio.sleep(0)
    assert self.check_lock() > 0
    return run(name)


@app.task(name="calls singleton", shared=False)
async def call_with_lock(name):
    return await with_lock(name)


@app.task(name="decorated", shared=False)
@async_task
async def decorated(name):
    await asyncio.sleep(0)
    return run(name)


@resumable(app.task, name="resumable", shared=False, bind=True)
def with_checkpoint(self, name):
    self.checkpoint(name)
    return run(self.progress)


class WithoutTenant(Task):
    def __call__(self, *args, tenant):
        return self.run(*args)


@app.task(name="hooked", shared=False, base=WithoutTenant)
def hooked(name):
    raise TypeError(run(name))
