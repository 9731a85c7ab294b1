"""Calls singleton tasks in every way other than by their own message. It has no settings."""

import asyncio
import os
import threading
from concurrent.futures import ThreadPoolExecutor

from celery import Celery, Task
from pydantic import BaseModel

from raftmq import async_task, singleton
from raftmq.aio import run_sync
from tests.support.celery_app import URL

app = Celery("calls", broker=os.environ.get(URL), backend=os.environ.get(URL), set_as_current=False)


class InContext(Task):
    def __call__(self, *args, **kwargs):
        return super().__call__(*args, **kwargs)


class Customer(BaseModel):
    name: str


def define(task_name, function, **options):
    def declare(**more):
        return app.task(name=task_name, shared=False, **more)

    return singleton(declare, bind=True, name="book", on_running="skip", **options)(function)


def token(self, customer):
    return self.check_lock()


async def awaited_token(self, customer):
    await asyncio.sleep(0)
    return self.check_lock()


def token_of_model(self, customer: Customer):
    return self.check_lock()


book = define("book", token)
with_base = define("with base", token, base=InContext)
retrying = define("retrying", token, autoretry_for=(OSError,))
awaiting = define("awaiting", async_task(awaited_token), autoretry_for=(OSError,))
coroutine = define("coroutine", awaited_token)
validated = define(
    "validated", token_of_model, pydantic=True, key=lambda customer: key_of(customer["name"])
)
run_from_import = book.run


def key_of(customer):
    return f'(customer="{customer}")'


def in_thread(function, *args):
    results = []
    thread = threading.Thread(target=lambda: results.append(function(*args)))
    thread.start()
    thread.join()
    return results[0]


def in_executor(function, *args):
    with ThreadPoolExecutor(1) as executor:
        executor.submit(int).result()
        return executor.submit(function, *args).result()


@async_task
async def in_coroutine(how, function, *args):
    return function(*args) if how is None else await how(function, *args)


WAYS = {
    "call": book,
    "signature": lambda customer: book.s(customer)(),
    "run": run_from_import,
    "apply": lambda customer: book.apply([customer], throw=True).result,
    "thread": lambda customer: in_thread(book, customer),
    "executor": lambda customer: in_executor(book, customer),
    "base class": with_base,
    "autoretry": retrying.run,
    "model": lambda customer: validated(Customer(name=customer)),
}
ASYNC_WAYS = {
    "async task": awaiting,
    "coroutine": lambda customer: asyncio.run(coroutine(customer)),
    "run_sync": lambda customer: in_coroutine(run_sync, book, customer),
    "to_thread": lambda customer: in_coroutine(asyncio.to_thread, book, customer),
}


@app.task(name="call", shared=False)
def call(way, customer):
    return (WAYS | ASYNC_WAYS)[way](customer)


@app.task(name="block loop", shared=False)
def block_loop(customer):
    return in_coroutine(None, book, customer)


def nest(self, way, customer, other=None):
    """Return the tokens of this call, of one that it makes, and of this call again."""
    before = self.check_lock()
    inner = self(way, other) if way == "itself" and other else None
    if way != "itself":
        inner = call(way, other)
    return before, inner, self.check_lock()


nested = define("nested", nest, key="customer")
