"""Async tasks that wait, block and clean up. They record each event in a file."""

import asyncio
import ctypes
import os
import threading
import time
from functools import partial

from celery.exceptions import SoftTimeLimitExceeded

from raftmq import aio, async_task, singleton
from raftmq.aio import resource, run_sync, send
from tests.support.celery_app import app, append

EVENTS = "RAFTMQ_TEST_EVENTS"


def note(*words):
    append(os.environ[EVENTS], *words)


def release_file():
    return f"{os.environ[EVENTS]}-release"


def is_released():
    return os.path.exists(release_file())


@resource
async def connection():
    note(os.getpid(), "opened")
    yield
    await asyncio.sleep(0.01)
    note(os.getpid(), "closed")


async def await_reply():
    await asyncio.sleep(3600)


async def block_loop():
    path = release_file()
    while not os.access(path, os.F_OK):  # built in, so a sampled stack always ends here
        time.sleep(0.05)  # noqa: ASYNC251


async def hold_gil():
    ctypes.PyDLL(None).sleep(3600)


async def block_in_child():
    await asyncio.gather(block_loop())


async def ignore_cancellation():
    while not is_released():
        try:
            await asyncio.sleep(0.05)
        except asyncio.CancelledError:
            continue


async def wait_for_lock():
    """Nothing interrupts the wait for a plain lock."""
    taken = threading.Lock()
    taken.acquire()

    def unlock():
        while not is_released():
            time.sleep(0.05)
        taken.release()

    def lock():
        try:
            taken.acquire()
        finally:
            note(wait.request.id, f"thread-{threading.get_native_id()}")

    threading.Thread(target=unlock, daemon=True).start()
    await run_sync(lock)


async def retry_when_canceled():
    try:
        await await_reply()
    except asyncio.CancelledError:
        raise await run_sync(wait.retry, countdown=0) from None


@app.task(name="wait", bind=True, shared=False)
@async_task
async def wait(self, how="await_reply"):
    if self.request.retries:
        return "retried"
    await connection()
    try:
        note(self.request.id, "started")
        return await globals()[how]()
    finally:
        await asyncio.sleep(0.01)
        note(self.request.id, "cleaned")


@app.task(
    shared=False,
    name="slow at first",
    bind=True,
    soft_time_limit=0.3,
    default_retry_delay=0,
    autoretry_for=(SoftTimeLimitExceeded,),
)
@async_task
async def slow_at_first(self):
    await asyncio.sleep(0 if self.request.retries else 3600)
    return self.request.retries


@app.task(name="sleep", shared=False)
def sleep(seconds):
    note(sleep.request.id, "started")
    time.sleep(seconds)


@app.task(name="double", shared=False)
@async_task
async def double(number):
    return 2 * number


@app.task(name="awaits", shared=False)
@async_task
async def awaits(is_allowed):
    result = await send(double.s(21), countdown=0.2)
    return await aio.wait(result, disable_sync_subtasks=not is_allowed)


@app.task(name="calls", bind=True, shared=False)
@async_task
async def calls(self, way, method):
    """Call one of Celery's blocking methods in one of the ways that a coroutine has."""

    async def directly(function, *args, **options):
        return function(*args, **options)

    async def in_group(function, *args, **options):
        async with asyncio.TaskGroup() as group:
            child = group.create_task(directly(function, *args, **options))
        return child.result()

    call = {"to_thread": asyncio.to_thread, "run_sync": run_sync, **locals()}[way]
    if method == "replace":
        await call(self.replace, double.s(21))
    elif method == "retry" and not self.request.retries:
        await call(self.retry, countdown=0)
    elif method == "update_state":
        for number in range(20):
            await call(self.update_state, state="PROGRESS", meta=number)
            await asyncio.sleep(0)
            assert await call(lambda: self.AsyncResult(self.request.id).info) == number
    return 42


@singleton(partial(app.task, name="alone", shared=False), bind=True, key=(), wait=30)
@async_task
async def alone(self):
    note("alone", "enters")
    await asyncio.sleep(0.1)
    note("alone", "leaves")
    return self.check_lock()
