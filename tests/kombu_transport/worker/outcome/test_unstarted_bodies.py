"""Tests that a task whose body never runs does not count as a success."""

import asyncio
import functools
import json

import pytest
from celery import Celery, Task
from kombu import serialization

from broker.client import Client, TaskFilter
from broker.testing.celery_worker import running_worker
from tests.support.cluster import eventually

pytestmark = pytest.mark.slow

ran = []


class Awaiting(Task):
    def __call__(self, *args):
        return asyncio.run(self.run(*args))


class Iterating(Task):
    def on_success(self, value, *_):
        list(value)


async def coroutine(name):
    ran.append(name)


async def asynchronous_generator(name):
    yield ran.append(name)


def generator(name):
    yield ran.append(name)


@functools.wraps(coroutine)
def decorated(name):
    return coroutine(name)


def returns_generator(name):
    ran.append(name)
    return (each for each in name)


CASES = {  # the function, its options, and the cause of its failure
    "decorated": (decorated, {}, "the coroutine coroutine did not run"),
    "retried": (decorated, {"autoretry_for": (Exception,)}, "the coroutine coroutine did not run"),
    "asynchronous generator": (asynchronous_generator, {}, "it contains `yield`"),
    "generator": (generator, {}, "it contains `yield`"),
    "awaited by its class": (coroutine, {"base": Awaiting}, ""),
    "iterated by its class": (generator, {"base": Iterating}, ""),
    "returns a generator": (returns_generator, {}, ""),
}


def test_task_fails_with_the_reason_unless_its_body_runs(single):
    with Celery(broker=single.url, set_as_current=False) as app, Client(single.url) as client:
        for name, (function, options, _) in CASES.items():
            app.task(function, name=name, shared=False, ignore_result=True, **options).delay(name)
        with running_worker(app):
            eventually(lambda: len(list(client.tasks.runs())) == len(CASES), 30, "the runs")
        for name, (_, _, cause) in CASES.items():
            (run,) = client.tasks.runs(TaskFilter(task=name))
            assert (run.state, name in ran) == (("failure", False) if cause else ("success", True))
            assert cause in (run.message or "")


def test_serializer_may_iterate_over_a_generator(single):
    def encode(meta):
        return json.dumps(meta, default=list)

    serialization.register("iterating", encode, json.loads, "application/x-iterating", "utf-8")
    with Celery(broker=single.url, backend=single.url, set_as_current=False) as app:
        app.conf.update(result_serializer="iterating", result_accept_content=["iterating"])
        result = app.task(generator, shared=False).delay("serialized")
        with running_worker(app):
            assert result.get(30) == [None]
    serialization.unregister("iterating")
